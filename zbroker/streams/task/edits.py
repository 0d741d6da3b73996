"""Decides whether an edited program may go on with the state that an earlier version of the program has stored.

Users edit an app and start it again. Many edits, such as a changed filter, can simply apply from the next record on.
Others would silently give wrong results, and are refused before the app starts:

- The state would be misread. A stage's *fingerprint* is a text that lists its inputs and its steps with state, and has
  to stay the same, apart from a longer grace (`grace`). The `Outline` has what the fingerprint leaves out, such as
  which input feeds which step.
- Records are waiting at a *border*, which is the repartition topic between two stages. Such a record has passed the old
  program's steps in front of the border, and will pass the new program's steps behind it. If the edit has changed only
  one side, the record is treated as one of the two programs would treat it. If it has changed both sides, the record
  could pass a step twice or never. For example, if a filter moves from behind `.key()` to in front of it, the waiting
  records are never filtered.

A pipeline that has had no effect yet (`is_unused`) can begin again after any edit. An allowed edit that cannot change
what is already aggregated gives a warning (`edit_warning`).
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from operator import lt
from zlib import crc32

import msgspec

from zbroker.base.text import command_line
from zbroker.errors import InvalidApp
from zbroker.protocol import messages
from zbroker.protocol.chunks import Batch
from zbroker.shared.topics import app_errors
from zbroker.streams.events import END_OF_TIME, Origin
from zbroker.streams.step_graph import has_replaced_updates, lateness_of, own_lateness
from zbroker.streams.task.commit_log import read_progress
from zbroker.streams.task.function_marks import code_of, meaning_of
from zbroker.streams.task.grace import added_grace
from zbroker.streams.task.partition import RemotePartition, describe, partitions_of
from zbroker.streams.task.progress import Offsets, Position, unmarked
from zbroker.streams.task.restored_inputs import carry_offsets, carry_position
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.task.update_rules import has_lasting_effect, repeats_rows
from zbroker.streams.task.watermarks import Marker
from zbroker.streams.topology import SINK, Pipeline, Stage, StageInput, commit_log_topic, has_updates, is_app_topic

WAY_TO_KEEP = (
    "to keep the results, leave the pipeline as it was, and add a second pipeline with its own topic for what is new"
)
_COMPILER = f"{sys.implementation.name} {sys.hexversion:x} -O{sys.flags.optimize}"
_decode_row = msgspec.msgpack.Decoder(Origin | Marker).decode


class Outline(msgspec.Struct, frozen=True):
    """What a stage's fingerprint leaves out.

    Attributes:
        wiring: for each input, the steps with state that its records pass, each with the side on which they enter.
        steps: a checksum of the steps without state, and of how values are encoded on their way.
        code: a checksum of the bytecode of the program's functions.
        compiler: the Python that has made that bytecode.
        corrections: for each input of each step with state, for how many ms the step takes corrections from it.
        table: the kind of table that the pipeline writes, if any.
        lasting: a checksum of the functions, helpers and constants whose edits reach only new records. None before
            version 0.17.0.
    """

    wiring: tuple[str, ...]
    steps: int
    code: int = 0
    compiler: str = ""
    corrections: tuple[int, ...] = ()
    table: str = ""
    lasting: int | None = None

    def differs_from(self, other: Outline) -> bool:
        """Returns whether the stage has changed. Another Python makes other bytecode of the same source."""
        if self.compiler == other.compiler and self.code != other.code:
            return True
        return (self.wiring, self.steps) != (other.wiring, other.steps)


def outlines(pipeline: Pipeline) -> dict[str, Outline]:
    """Returns the outline of each stage, by name."""
    return {stage.name: _outline(stage) for stage in pipeline.stages}


def table_version(
    pipeline: Pipeline, topics: Mapping[str, messages.Topic], former_ids: Mapping[str, str] | None = None
) -> str:
    """Returns a text that changes with a table's topic and with the program, since either may outdate rows.

    The text is empty if neither a table nor a later aggregate keeps the pipeline's rows.

    Args:
        former_ids: by the id of a table that was restored together with the state, the id that the state knows.
    """
    if pipeline.table and pipeline.output in topics:
        topic_id = topics[str(pipeline.output)].topic_id
        topic_id = (former_ids or {}).get(topic_id, topic_id)
    elif any(repeats_rows(stage, planned) for stage in pipeline.stages for planned in stage.steps):
        topic_id = ""
    else:
        return ""
    steps = [planned.step for stage in pipeline.stages for planned in stage.steps]
    meanings = [meaning_of(function) for step in steps for function in step.functions]
    program = _checksum([[outline.steps for outline in outlines(pipeline).values()], meanings])
    return f"{topic_id} {program:08x}"


def edit_warning(pipeline: Pipeline, former: Mapping[str, Outline]) -> str:
    """Returns the warning for an edit that does not reach what the pipeline has already aggregated, or empty text."""
    for name, present in outlines(pipeline).items():
        before = former.get(name, present)
        if before.compiler == present.compiler and before.lasting not in (None, present.lasting):
            return (
                f"pipeline {pipeline.name} was edited, and its results keep what the earlier code has made of earlier "
                "records; to apply the edit to all records, run the app with --afresh"
            )
    return ""


def _outline(stage: Stage) -> Outline:
    wiring, steps = [], []
    for planned in stage.inputs:
        path = list(_path(stage, planned))
        wiring.append(" ".join(place for place, _ in path if place))
        steps.append([place or call for place, call in path if place or call])
    pipeline = stage.pipeline
    # An unchanged value travels as the bytes of its record. So its type takes effect behind the borders.
    if stage.repartitions:
        steps.append(sorted(pipeline.decoders()))
    else:
        steps.append([source.value_type for source in pipeline.sources])
    code = [code_of(function) for planned in stage.steps for function in planned.step.functions]
    lasting = [planned.step for index, planned in enumerate(stage.steps) if has_lasting_effect(stage, index)]
    lasting_code = [meaning_of(function) for step in lasting for function in step.functions]
    return Outline(
        tuple(wiring), _checksum(steps), _checksum(code), _COMPILER, tuple(_corrections(stage)),
        pipeline.table.decode(), _checksum(list(filter(None, lasting_code))),
    )  # fmt: skip


def _corrections(stage: Stage) -> Iterator[int]:
    """Yields the values of `Outline.corrections`."""
    for step in [planned.step for planned in stage.steps if planned.step.state]:
        takes_back = own_lateness(step) > 0
        for node in step.inputs:
            if step.takes_rows and has_replaced_updates(node):
                yield END_OF_TIME
                continue
            yield lateness_of(node) if takes_back and not has_updates(node) else 0


def _checksum(value: object) -> int:
    return crc32(ascii(value).encode())


def _path(stage: Stage, planned: StageInput) -> Iterator[tuple[str, str]]:
    """Yields for each step behind an input where its state is, if it has any, and its `Step.call`."""
    target, side = planned.target, planned.side
    while target != SINK:
        following = stage.steps[target]
        yield f"{following.prefix.decode()}{side}" if following.step.state else "", following.step.call
        target, side = following.target, following.side


def check_state(pipeline: Pipeline, fingerprints: Mapping[str, str], former: Mapping[str, Outline], owner: str) -> None:
    """Raises `InvalidApp` if the pipeline would misread its state. Versions before 0.5.0 stored no outlines."""
    for stage in reversed(pipeline.stages):
        stored = fingerprints.get(stage.name, "nothing")
        if added_grace(stage, stored) is None:
            raise InvalidApp(describe_change(stage, stored, owner))
        present = _outline(stage)
        before = former.get(stage.name, present)
        if before.wiring != present.wiring:
            raise InvalidApp(
                f"stage {stage.name} has changed, and its state would be misread: {owner} has run it with the same "
                f"inputs at other windows, aggregates or joins; {_way_to_begin_again(pipeline)}"
            )
        if before.table and present.table not in ("", before.table):
            raise InvalidApp(
                f"the rows of the table {pipeline.output} would get other keys, and show beside those that {owner} has "
                "written; name a new topic and pipeline, or run the app with `zbroker app run FILE --afresh`"
            )
        if any(map(lt, present.corrections, before.corrections)):
            raise InvalidApp(
                f"stage {stage.name} has changed, and could count a corrected result twice or never: {owner} has run "
                "it with the corrections of an earlier window, and this program takes them for a shorter time; leave "
                f"allowed_lateness=, .changes() and ttl= in that chain as they were, or {_way_to_begin_again(pipeline)}"
            )


async def is_unused(app: str, pipeline: str, stages: Iterable[str], starts: Offsets, scheduler: Scheduler) -> bool:
    """Returns whether no record has passed a pipeline, so that it can begin again without a loss or a duplicate.

    The records of joined tables do not count. Nor do records that have only been sent on to a later stage, or set
    aside in the app's own topic for errors, provided that their input topic still has them. So a misspelt field can be
    corrected without a reset.
    """
    last = commit_log_topic(app, pipeline)
    for log in await partitions_of(scheduler, [commit_log_topic(app, stage) for stage in stages]):
        progress = await read_progress(log)
        counts = progress.counts
        malformed = counts.failed if progress.error_topics == (app_errors(app),) and not progress.from_tables else 0
        if counts.late or counts.failed > malformed:
            return False
        if counts.processed == progress.from_tables:
            continue
        if counts.processed != malformed and (log.topic.name == last or counts.state_keys):
            return False
        for position in progress.positions.values():
            if not is_app_topic(position.topic) and not await _can_be_read_again(scheduler, position, starts):
                return False
    return True


async def _can_be_read_again(scheduler: Scheduler, position: Position, starts: Offsets) -> bool:
    topic = (await describe(scheduler, [position.topic])).get(position.topic)
    if topic is None or position.partition >= len(topic.partitions):
        return False
    carried = carry_position(position, topic)
    if carried.topic_id != topic.topic_id or carried.offset < position.offset:
        return False
    first = (await RemotePartition(scheduler, topic, position.partition).offsets()).log_start_offset
    return first <= carry_offsets(starts, [topic]).get(topic.topic_id, {}).get(position.partition, 0)


def is_edited(pipeline: Pipeline, former: Mapping[str, Outline]) -> bool:
    """Returns whether a pipeline's steps or functions are known to have changed."""
    return bool(_changed_stages(pipeline, former))


def _changed_stages(pipeline: Pipeline, former: Mapping[str, Outline]) -> set[str]:
    """Returns the names of the stages that are known to have changed."""
    return {name for name, outline in outlines(pipeline).items() if outline.differs_from(former.get(name, outline))}


async def check_borders(pipeline: Pipeline, former: Mapping[str, Outline], scheduler: Scheduler) -> None:
    """Raises `InvalidApp` if records are between two stages, and steps on both sides of them have changed."""
    changed = _changed_stages(pipeline, former)
    for sender, receiver in _borders_within(pipeline.stages[-1], changed, is_changed_behind=False):
        if await has_records_between(scheduler, sender, receiver):
            show = command_line("app show", pipeline.app)
            raise InvalidApp(
                f"records may be on their way from stage {sender.name} to stage {receiver.name}, and the program has "
                "changed on both sides of them, so they could pass a step twice or never; change one side of .key() at "
                "a time and let the app catch up in between; or run the earlier program while its input pauses, and "
                f"stop it with Ctrl-C once `{show}` shows no lag; or {_way_to_begin_again(pipeline)}"
            )


def _borders_within(stage: Stage, changed: set[str], *, is_changed_behind: bool) -> Iterator[tuple[Stage, Stage]]:
    """Yields the senders and receivers, up to a stage, that have a changed stage on each side of their border."""
    is_changed_behind = is_changed_behind or stage.name in changed
    for sender in _senders(stage):
        if is_changed_behind and _is_changed_up_to(sender, changed):
            yield sender, stage
        yield from _borders_within(sender, changed, is_changed_behind=is_changed_behind)


def _is_changed_up_to(stage: Stage, changed: set[str]) -> bool:
    return stage.name in changed or any(_is_changed_up_to(sender, changed) for sender in _senders(stage))


def _senders(stage: Stage) -> list[Stage]:
    return [planned.sender for planned in stage.inputs if planned.sender is not None]


async def has_records_between(scheduler: Scheduler, sender: Stage, receiver: Stage) -> bool:
    """Returns whether the sender may have results to deliver, or the receiver has records to process."""
    for log in await partitions_of(scheduler, [sender.commit_log]):
        outputs = (await read_progress(log)).outputs.values()
        if any(output.queue for output in outputs if output.topic == sender.output):
            return True
    processed: dict[int, int] = {}
    for log in await partitions_of(scheduler, [receiver.commit_log]):
        positions = (await read_progress(log)).positions.values()
        processed |= {position.partition: position.offset for position in positions if position.topic == sender.output}
    for partition in await partitions_of(scheduler, [str(sender.output)]):
        if await _has_records(partition, processed.get(partition.number, 0)):
            return True
    return False


async def _has_records(partition: RemotePartition, offset: int) -> bool:
    """Whether a repartition topic has more than watermarks from an offset on."""
    ends = await partition.offsets()
    offset = max(offset, ends.log_start_offset)

    def has_record(batch: Batch) -> bool:
        return any(type(_decode_row(record.value or b"")) is not Marker for record in batch.records(offset)[1])

    return await partition.read(offset, ends.offset, has_record)


def describe_change(stage: Stage, stored: str, owner: str) -> str:
    """Returns why a changed program cannot use a stage's state."""
    return (
        f"stage {stage.name} has changed, and its state would be misread: {owner} has run it as [{unmarked(stored)}], "
        f"and this program has [{stage.fingerprint}]; {_way_to_begin_again(stage.pipeline)}"
    )


def _way_to_begin_again(pipeline: Pipeline) -> str:
    reset = command_line("app reset", pipeline.app, pipeline=pipeline.name)
    new_output = " and write to an empty topic" if pipeline.output and not pipeline.table else ""
    return (
        f"compute the results again: run the app with --afresh, or for this pipeline alone run `{reset}`{new_output}. "
        f"Both need the old input. If that has expired: {WAY_TO_KEEP}"
    )
