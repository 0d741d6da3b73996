"""The work of `zbroker topic erase`: counts, asks, erases, and says what the erasure does not reach."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

import click

from zbroker.base.text import format_count
from zbroker.cli.errors import error_sentence
from zbroker.cli.formatting import format_timestamp
from zbroker.cli.terminal import confirm, print_error, print_info, progress_bar
from zbroker.client.admin import erase_operations, group_operations, queue_operations
from zbroker.client.admin.erase_operations import SetAside
from zbroker.client.admin.operations import Operation, Result, ask, send_all
from zbroker.client.admin.requests import AdminRequest, GroupCoordinator, QueueCoordinator
from zbroker.client.admin.selected_records import Ends, Selection, Tally, list_ends, offsets_below, scan, tally
from zbroker.client.periods import ALWAYS
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import PayloadRecord
from zbroker.protocol.erasures import Rule
from zbroker.protocol.view_notes import is_view_note
from zbroker.shared.lag import LOAD_PREFIX

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin

NAMED_MAX = 10
KEYS_COMPARED = 10_000
GROUPS_TOGETHER = 200


def erase(admin: Admin, name: str, selection: Selection, *, yes: bool) -> None:
    """Erases the selected records of a topic, if the user agrees."""

    def run(operation: Operation[Result]) -> Result:
        return admin._run(operation, timeout_each_step=True)

    topic = run(erase_operations.check(name, selection))
    if erase_operations.is_made(topic, selection):
        run(erase_operations.erase(topic, selection))
        print_info(f"the erasure {selection.once!r} of {name} was made before, so nothing more is erased")
        return
    found, doubt = run(_count(topic, selection))
    # An erasure leaves tombstones in a compacted topic, and the next one would count them.
    count = found.count - (found.tombstones if _is_compacted(topic) else 0)
    records = ("" if found.is_complete else "at least ") + format_count(count, "record")
    if doubt:
        print_error(
            f"{doubt}. An archive or a backup may have older records, and so may a queue's delayed and dead jobs; "
            "these are erased too",
            kind="warning",
        )
    if found.loads and selection.once is None:
        print_info(
            f"these records include rows of {_join(sorted(found.loads))}, which `produce --once` will not load "
            "again under the same name"
        )
    confirm(lambda: f"erase {records} of topic {name} {_describe(selection)} for good?", yes=yes)
    set_aside = run(erase_operations.erase(topic, selection))
    is_empty = found.is_complete and not count
    if not is_empty:
        print_info(f"erased {records} of {name}; later records stay, whatever their key and time")
    elif not doubt:
        print_error(f"erased 0 records, since {name} has none {_describe(selection)}", kind="warning")
    _report_malformed(name, found)
    _report_set_aside(set_aside)
    if is_empty and doubt:
        raise click.ClickException(f"erased 0 records of {name}. `zbroker query` shows a record's key as _key")
    if is_empty:
        return
    try:
        for line in run(_describe_copies(topic)):
            print_info(line)
    except ZBrokerError as error:  # the erasure stands, and a script goes on to its load
        print_error(f"cannot tell which nodes and groups still have copies: {error_sentence(error)}", kind="warning")
    print_info(
        "the SQL port, the next backup and a running archive follow by themselves; so do views, but a removed row's "
        "key stays for tombstone_grace"
    )
    print_info(
        "not reached: other backups, mirrors, SQL tables, apps' state and results, and the caches of other accounts "
        "and machines"
    )


# Before the question ---


async def _count(topic: messages.Topic, selection: Selection) -> tuple[Tally, str]:
    """Counts the selected records. Refuses a likely mistake, or returns why it is one if copies may have records."""
    ends = await list_ends(topic)
    offsets = offsets_below(ends)
    done, total = 0, sum(map(len, offsets))
    with progress_bar() as show:

        def advance(count: int) -> None:
            nonlocal done
            done += count
            show("counting", done, total)

        found = await tally(topic, offsets, selection, advance)
    await _count_copied_jobs(topic, ends, found)
    unseen = set(selection.keys).difference(*found.keys.values())
    is_plain = not found.is_complete or (found.count and not unseen)
    doubt = "" if is_plain else (await _doubt(topic, ends, selection, found))
    if doubt and not _may_have_had_more(topic, ends):
        raise click.ClickException(f"{doubt}. Nothing was erased")
    return found, doubt


async def _count_copied_jobs(topic: messages.Topic, ends: Ends, found: Tally) -> None:
    """Adds the records that the topic has deleted, and that queues have copied for their jobs."""
    starts = {number: end.log_start_offset for number, end in enumerate(ends) if end.log_start_offset}
    counted: set[tuple[int, int]] = set()
    for queue in (await queue_operations.declared()) if starts else ():
        try:
            for number in starts if topic.name in queue.topics else ():
                at: messages.JobId | None = messages.JobId(topic=topic.name, partition=number)
                while (
                    at is not None and (at.topic, at.partition) == (topic.name, number) and at.offset < starts[number]
                ):
                    message = messages.ListJobs(queue=queue.name, state="all", start=at, saves_records=True)
                    page = await ask(message, messages.ListJobsReply, QueueCoordinator(queue.name))
                    for job in page.jobs:
                        place, copy = (job.partition, job.offset), job.record
                        is_deleted = job.topic == topic.name and job.offset < starts.get(job.partition, 0)
                        if copy is not None and is_deleted and place not in counted:
                            counted.add(place)
                            row = PayloadRecord(0, copy.key, copy.value, copy.headers)
                            found.add(job.partition, [copy.timestamp], [row])
                    at = page.next
        except ZBrokerError as error:  # the erasure needs neither a right on the queue nor its coordinator
            print_error(f"cannot count the jobs of queue {queue.name}: {error_sentence(error)}", kind="warning")


async def _doubt(topic: messages.Topic, ends: Ends, selection: Selection, found: Tally) -> str:
    """Returns a sentence if a key has no record, or if nothing is selected. An earlier erasure may be the reason."""
    rules = [(erasure, Rule(erasure, 0)) for erasure in topic.erasures]
    unknown = {key for key in selection.keys if not any(erasure.keys and rule.has_key(key) for erasure, rule in rules)}
    is_repeated = not unknown and (selection.since, selection.until) in ((one.since, one.until) for one, _ in rules)
    if is_repeated or (selection.once is not None and not unknown):  # a correction may also fill a gap
        return ""
    known: set[bytes] = set()

    def take(_partition: int, _timestamps: list[int], rows: list[PayloadRecord]) -> None:
        keys = {row.key for row in rows if row.key}
        unknown.difference_update(keys)
        if len(known) < KEYS_COMPARED:
            known.update(keys)

    unknown.difference_update(*found.keys.values())
    if unknown:  # aborted records count too, since the disks have them
        await scan(topic, offsets_below(ends), ALWAYS, take, "uncommitted", is_done=lambda: not unknown)
    for key in selection.keys:
        if key in unknown and not (await erase_operations.find_set_aside(topic, Selection((key,)))):
            return f"topic {topic.name} has no record with the key {_text(key)!r}{_suggest(key, known)}"
    if found.count or selection.once is not None or (await erase_operations.find_set_aside(topic, selection)):
        return ""
    aborted = Tally(selection)
    await scan(topic, offsets_below(ends), aborted.period, aborted.add, "uncommitted")
    return "" if aborted.count else f"topic {topic.name} has no record {_describe(selection)}"


def _may_have_had_more(topic: messages.Topic, ends: Ends) -> bool:
    """Returns whether an archive, a backup or a disk may have records that the topic no longer serves."""
    has_lost = any(partition.unclean for partition in topic.partitions) or bool(topic.restored_from)
    return has_lost or _is_compacted(topic) or any(end.log_start_offset for end in ends)


def _is_compacted(topic: messages.Topic) -> bool:
    return "compact" in str(topic.settings["cleanup"])


def _suggest(key: bytes, known: Collection[bytes]) -> str:
    """Returns the end of a sentence that names a similar key, if there is one."""
    wanted, texts = _text(key).lower(), {_text(one).lower(): _text(one) for one in sorted(known)}
    near = sorted((text for text in texts if wanted in text), key=len) or difflib.get_close_matches(wanted, texts, n=1)
    return f" (did you mean {texts[near[0]]!r}?)" if near else ""


def _describe(selection: Selection) -> str:
    """Returns the selection in words. Times have their zone, which is a common mistake."""
    keys = _join(repr(_text(key)) for key in selection.keys)
    words = [f"with the key{'s' * (len(selection.keys) > 1)} {keys}" if keys else "with any key"]
    for word, time in (("from", selection.since), ("until", selection.until)):
        if time is not None:
            words.append(f"{word} {format_timestamp(time)}")
    return " ".join(words)


# Afterwards ---


def _report_malformed(name: str, found: Tally) -> None:
    if found.malformed:
        places = _join(f"{name}/{partition} at offset {header.base_offset}" for partition, header in found.malformed)
        print_error(
            f"nothing is erased in batches that no reader can decode: {places}. They leave with the topic's "
            "retention, or by `zbroker topic delete-records`, which also deletes all earlier records",
            kind="warning",
        )


def _report_set_aside(set_aside: Sequence[SetAside]) -> None:
    for one in set_aside:
        if not one.obstacle:
            print_info(f"erased {format_count(one.records, 'failed record')} in {one.topic.name}")
        elif one.records:
            records = format_count(one.records, "failed record")
            print_error(f"{one.topic.name} keeps {records} of this topic: {one.obstacle}", kind="warning")
        else:
            print_error(f"{one.topic.name} was not searched for failed records: {one.obstacle}", kind="warning")


async def _describe_copies(erased: messages.Topic) -> list[str]:
    """Returns a line about the replicas, and one about each kind of copy that the cluster knows."""
    cluster = await ask(messages.Metadata(topics=[erased.name], include_findings=True), messages.MetadataReply)
    lines = [describe_replicas(topic, cluster.nodes) for topic in cluster.topics if topic.topic_id == erased.topic_id]
    if nodes := sorted({finding.subject for finding in cluster.findings if finding.code == "records_set_aside"}):
        lines.append(f"the folder set-aside on {_join(nodes)} may have copies; see `zbroker cluster status`")
    names = [group.name for group in (await group_operations.groups()) if not group.name.startswith(LOAD_PREFIX)]
    readers: list[str] = []
    for first in range(0, len(names), GROUPS_TOGETHER):
        some = names[first : first + GROUPS_TOGETHER]
        outcomes = await send_all(
            [AdminRequest(messages.FetchOffsets(group=name), GroupCoordinator(name)) for name in some]
        )
        readers += _readers(erased, zip(some, outcomes, strict=True))
    if readers:
        lines.append(f"these groups have read the topic, and may have copies: {_join(readers)}")
    return lines


def _readers(topic: messages.Topic, groups: Iterable[tuple[str, object]]) -> Iterator[str]:
    """Yields the groups with an offset in a topic, except for views."""
    for name, reply in groups:
        offsets = reply.offsets if isinstance(reply, messages.FetchOffsetsReply) else []
        has_read = any(one.topic_id == topic.topic_id and one.offset > 0 for one in offsets)
        if has_read and not any(is_view_note(one.metadata) for one in offsets):
            yield name


def describe_replicas(topic: messages.Topic, nodes: Sequence[messages.Node]) -> str:
    """Returns which nodes have removed the erased records from their disks, and when the others will."""
    replicas = sorted({node for partition in topic.partitions for node in partition.replicas})
    down = {node.name for node in nodes if not node.alive}
    states = {
        "they are gone from the disks of {}": [node for node in replicas if node not in topic.erasing],
        "they leave the disks of {} in the background": [node for node in topic.erasing if node not in down],
        "they leave the disks of {}, now down, after a restart": [node for node in topic.erasing if node in down],
    }
    parts = [text.format(_join(names)) for text, names in states.items() if names]
    if topic.erasing:
        parts.append("`zbroker cluster status` shows erasure_pending if that stalls")
    return "; ".join(parts)


def _text(key: bytes) -> str:
    return key.decode(errors="backslashreplace")


def _join(names: Iterable[str]) -> str:
    words = list(names)
    if len(words) > NAMED_MAX:
        words[NAMED_MAX:] = [f"{len(words) - NAMED_MAX:,} more"]
    return " and ".join(filter(None, (", ".join(words[:-1]), *words[-1:])))
