"""Removes what a task has made of erased records from its state and its outputs.

An *erasure* removes records from a topic for good, usually all records of one key, such as a person's. An app that has
processed these records still has the key in its state, its commit log and its results, so it has to *follow* the
erasure. A task does that when it opens, before it takes a record. A running task is opened again for it. `erasures`
decides what an erasure means for a task, and this module does the work:

1. Earlier results are delivered, so that the outputs have all of them.
2. The state, the outputs and the input are searched for the erased keys. An erasure has only digests of its keys, so
   they cannot be looked up.
3. The keys' state is deleted and their rows are withdrawn, in as many commits as that takes.
4. The nodes are asked to remove the keys from the files of the outputs and of the commit log.
5. One commit moves `Position.erasure`, the id of the last erasure that the task has followed in an input.

An erasure counts as followed only after step 5, and all other steps can be repeated. So after a kill, the next owner
begins again.

An *obstacle* is a reason why the task cannot follow, such as a total into which several keys have gone. If it leaves
wrong results, the task normally stops after step 2, until the user computes the results again or accepts them.

An erasure has an end offset, and the key's records behind it remain. A running task may process some of them before it
learns of the erasure. Step 3 deletes their effect too, so step 5 gives them to the task again, as `zbroker app retry`
gives records (`retries`). For example, the key `ann` is erased below offset 100, and the task is at offset 120 with a
count of 7 for `ann`, of which one record is at offset 110. The count is deleted, that record is processed again, and
the count is 1.

A compacted input loses an erased key in another way: by a tombstone and a forced compaction. The task processes the
tombstone like any other. Once it has passed that compaction's end, it repeats step 4 for its own compacted topics.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Literal

import msgspec

from zbroker.client.batch_records import records_of
from zbroker.errors import Forbidden, InvalidRequest
from zbroker.protocol import messages
from zbroker.protocol.batch import NO_PRODUCER
from zbroker.protocol.chunks import Batch
from zbroker.protocol.copies import APP, pending_erasures
from zbroker.protocol.erasures import KEYS_MAX, last_erasure_id, rules_for
from zbroker.protocol.messages import Erasure
from zbroker.shared.topics import app_registry
from zbroker.streams.events import Events, Origin
from zbroker.streams.state_store import Changes
from zbroker.streams.task import erasures
from zbroker.streams.task.commit_log import ACCEPTED, FORMER_IDENTITY, RETRY, CommitLog, TaskMigrated
from zbroker.streams.task.erased_results import ErasedResults, compact
from zbroker.streams.task.erased_state import ErasedState
from zbroker.streams.task.erasures import Obstacle
from zbroker.streams.task.failed_records import InputEvent
from zbroker.streams.task.former_writers import former_writers
from zbroker.streams.task.input import Input
from zbroker.streams.task.outbox import Outputs
from zbroker.streams.task.partition import RemotePartition, describe
from zbroker.streams.task.progress import Progress, Unfollowed, failure
from zbroker.streams.task.rejected_keys import shown_key
from zbroker.streams.task.retries import Parcel
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.task.table_rows import may_have_rows
from zbroker.streams.topology import Stage

METADATA_TRIES = 10
"""A node may lack the newest erasure for a moment. After so many seconds, the topic is taken to have lost it."""
LATER_BYTES_MAX = 1 << 20
"""The later records of erased keys have to fit into one commit."""
LATER = "erased/"
"""Begins `Parcel.partition` for those records."""

OnObstacle = Literal["stop", "report", "accept"]
"""What a task does at an obstacle that leaves wrong results: it stops, goes on with a finding, or just goes on."""
Commit = Callable[[Changes, Outputs], Awaitable[None]]
"""Commits with the task's present progress, and returns when all outputs are delivered."""


class Forgetting:
    """Follows the erasures of one task's inputs, once.

    Args:
        has_ids: whether the task writes its results under its producer id.

    Attributes:
        has_changed_state: whether the task's operators are out of date.
    """

    def __init__(
        self, stage: Stage, scheduler: Scheduler, log: CommitLog, progress: Progress, commit: Commit, *,
        topics: Mapping[str, messages.Topic], has_ids: bool, on_obstacle: OnObstacle,
    ) -> None:  # fmt: skip
        self.has_changed_state = False
        self._stage, self._scheduler, self._log, self._progress, self._commit = stage, scheduler, log, progress, commit
        self._topics, self._has_ids, self._on_obstacle = topics, has_ids, on_obstacle
        self._accepted = log.get(ACCEPTED, list[str]) or []
        self._state = ErasedState(stage, log.local)
        self._results = [
            ErasedResults(scheduler, topics[name], stage.pipeline.table if name == stage.output else b"")
            for name in stage.outputs
        ]
        self._writers = {log.checkpoint.producer_id}
        self._writers.update(int(key[len(FORMER_IDENTITY) :]) for key in _keys_under(log, FORMER_IDENTITY))
        self._later: dict[str, list[Origin]] = {}
        """By input: the processed records of erased keys that are not erased."""
        self._parcels: Changes = {}

    async def follow(self, inputs: Sequence[Input]) -> None:
        """Follows all erasures that the inputs' topics had when the task opened. Raises `AppFailed` at an obstacle."""
        progress, unfollowed = self._progress, self._progress.unfollowed
        progress.unfollowed = {topic: one for topic, one in unfollowed.items() if self._still_stands(one)}
        sources = [source for source in inputs if source.planned.source is not None]
        behind = [one for one in sources if one.position.erasure != last_erasure_id(one.partition.topic.erasures)]
        for name in sorted({source.position.topic for source in behind}):
            await self._follow_topic(self._topics[name], [one for one in sources if one.position.topic == name])
        due = [source for source in sources if source.position.needs_compaction]
        if due:
            await self._pass_compaction_on(due[0].partition.topic)
        for source in due:
            source.position.has_deletions = False
            source.position.compact_at = 0
        for source in behind:
            source.position.erasure = last_erasure_id(source.partition.topic.erasures)
            source.position.last_loss = erasures.last_loss(source.partition.topic)
        if behind or due or self._accepted or progress.unfollowed != unfollowed:
            await self._commit(self._parcels | dict.fromkeys([ACCEPTED] if self._accepted else []), {})

    def _still_stands(self, earlier: Unfollowed) -> bool:
        """Returns whether to keep an obstacle that an earlier owner has stored.

        One that has stopped the task is dropped, since this owner meets it again unless its cause is gone.
        """
        is_accepted = earlier.erasure in self._accepted or (earlier.is_wrong and self._on_obstacle == "accept")
        return not (is_accepted or earlier.has_stopped)

    async def _follow_topic(self, topic: messages.Topic, inputs: Sequence[Input]) -> None:
        await self._check_metadata(topic, {source.position.erasure for source in inputs})
        pending = [erasures.unapplied(source.position, topic) for source in inputs]
        for source, own in zip(inputs, pending, strict=True):
            source.position.compact_at = erasures.next_compaction(source.position, own)
        if erasures.keeps_nothing(self._stage):
            return
        reached = {
            erasure.id
            for source, own in zip(inputs, pending, strict=True)
            for erasure in own
            if erasures.may_have_processed(source.position, erasure)
        }
        undone = erasures.undone([source.position for source in inputs], topic)
        in_order = undone + max(pending, key=len)
        obstacles = [Obstacle(one, erasures.UNDONE) for one in undone]
        by_key = erasures.has_kept_keys(self._stage, self._progress)
        searched = []
        for erasure in (one for one in in_order if one.id in reached):
            if erasure.keys and by_key:
                searched.append(erasure)
            else:
                obstacles.append(Obstacle(erasure, erasures.why_not_by_key(self._stage, erasure)))
        naming = _naming(searched)
        if searched:
            obstacles += await self._search(searched, naming, inputs)
        await self._face(topic, erasures.unaccepted(obstacles, in_order, self._accepted))
        blocked = {one.erasure.id for one in obstacles}
        followable = {one.id for one in searched if one.is_whole_keys} - blocked
        keys = {key for key in self._found_keys() if any(one.id in followable for one in naming(key))}
        if keys or (in_order and self._progress.has_erased_traces):
            obstacles = await self._forget(keys, searched[-1] if searched else in_order[-1])
            await self._face(topic, erasures.unaccepted(obstacles, in_order, self._accepted))
            self._give_again(keys, last_erasure_id(topic.erasures))

    async def _check_metadata(self, topic: messages.Topic, applied: Collection[str]) -> None:
        """Has the task opened again if its metadata are older than an erasure that it has applied."""

        def has_all(one: messages.Topic) -> bool:
            return all(pending_erasures(APP, one.erasures, erasure_id) is not None for erasure_id in applied)

        for _ in range(0 if has_all(topic) else METADATA_TRIES):
            await self._scheduler.sleep(1.0)
            if has_all((await describe(self._scheduler, [topic.name])).get(topic.name, topic)):
                raise TaskMigrated

    async def _face(self, topic: messages.Topic, obstacles: Sequence[Obstacle]) -> None:
        """Stores and reports some obstacles, and stops the task if they call for that."""
        if self._on_obstacle == "accept":
            obstacles = [one for one in obstacles if not one.stops]
        if not obstacles:
            return
        unfollowed = erasures.describe_obstacles(self._stage, topic.name, obstacles)
        stops = unfollowed.is_wrong and self._on_obstacle == "stop"
        earlier = self._progress.unfollowed.get(topic.name)
        if earlier is None or unfollowed.is_wrong or not earlier.is_wrong:  # wrong results weigh more
            self._progress.unfollowed[topic.name] = unfollowed._replace(has_stopped=stops)
        if stops:
            await self._commit({}, {})
            raise failure(unfollowed.sentence)
        self._scheduler.host.warn(unfollowed.sentence)

    # Searching ---

    def _found_keys(self) -> set[bytes]:
        later = {origin.key for origins in self._later.values() for origin in origins if origin.key is not None}
        return later.union(self._state.keys, *(results.own for results in self._results))

    async def _search(
        self, searched: Sequence[Erasure], naming: Callable[[bytes], list[Erasure]], inputs: Sequence[Input]
    ) -> list[Obstacle]:
        """Finds all that the task has of some erasures' keys, and returns what keeps it from forgetting them."""

        def of_keys(keys: Collection[bytes], cause: str) -> list[Obstacle]:
            return [Obstacle(erasure, cause) for key in sorted(keys) for erasure in naming(key)]

        await self._commit({}, {})
        await self._state.find(self._scheduler, naming)
        if not self._state.is_complete:
            return [Obstacle(one, "it has state from an early version, whose keys it cannot tell") for one in searched]
        obstacles = []
        for results in self._results:
            name = results.topic.name
            try:
                await self._search_output(results, naming)
            except Forbidden:
                cause = f"it needs the right `read` on {name} to find their results"
                return [Obstacle(one, cause, lacks_right=True) for one in searched]
            obstacles += of_keys(results.foreign, _mixed_writers(name))

        def is_whole(key: bytes) -> bool:
            return any(one.is_whole_keys for one in naming(key))

        obstacles += of_keys([key for key in self._found_keys() if not is_whole(key)], erasures.CANNOT_SUBTRACT)
        whole = [one for one in searched if one.is_whole_keys]
        for source in inputs if whole else ():
            first = min(erasures.first_spared(source.position, one) for one in whole)
            mixed = await self._search_input(source, first, is_whole)
            obstacles += of_keys(mixed, "it cannot tell them from the later records of their key")
        return obstacles

    async def _search_output(self, results: ErasedResults, naming: Callable[[bytes], object]) -> None:
        topic = results.topic
        written = [
            output.partition
            for output in self._progress.outputs.values()
            if output.topic_id == topic.topic_id
            and (output.sequence or output.epoch or topic.restored_from or not self._has_ids)
        ]
        # Without state, the task may once have written at least once, and so without its id.
        await results.find_own(self._writers | (set() if self._stage.has_state else {NO_PRODUCER}), written, naming)
        if results.own:
            await results.find_rows(await self._own_writers(results))

    async def _own_writers(self, results: ErasedResults) -> set[int]:
        """Returns the ids whose records the task may remove from an output.

        The app's discarded pipelines may have had other inputs. Only in a table have their results been replaced.
        """
        if not results.is_table:
            return self._writers
        registry = app_registry(self._stage.pipeline.app)
        return self._writers.union((await former_writers(registry, self._scheduler)).ids)

    async def _search_input(self, source: Input, first: int, is_erased: Callable[[bytes], bool]) -> set[bytes]:
        """Finds the processed records of erased keys from an offset on. Returns the keys that cannot be given again."""
        position = source.position
        if first >= position.offset:
            return set()
        start = (await source.partition.offsets()).log_start_offset
        if 0 <= first < start:
            return self._found_keys()
        first = max(first, start, position.first)
        later = self._later[source.name] = []
        mixed: set[bytes] = set()
        room = LATER_BYTES_MAX // len(self._progress.positions)
        is_compacted = source.partition.topic.settings["cleanup"] != "delete"

        def take(batch: Batch) -> None:
            nonlocal room
            for one in records_of(batch, position.topic, position.partition, first):
                if one.key is None or one.offset >= position.offset or not is_erased(one.key):
                    continue
                if one.value is None and is_compacted:  # such as the erasure's own tombstone
                    continue
                origin = Origin(
                    one.topic, one.partition, one.offset, one.timestamp, one.key, one.value, one.headers,
                    batch.header.append_time,
                )  # fmt: skip
                room -= len(msgspec.msgpack.encode((source.name, one.key, origin)))
                if room < 0 or is_compacted or may_have_rows(Events(origins=[origin])):  # a retry takes no rows
                    mixed.add(one.key)
                else:
                    later.append(origin)

        await source.partition.read(first, position.offset, take)
        return mixed

    # Forgetting ---

    async def _forget(self, keys: set[bytes], erasure: Erasure) -> list[Obstacle]:
        """Removes some keys from the state and the outputs. Returns what the cluster has refused."""
        progress = self._progress
        progress.has_erased_traces = True
        # `placement` stores some keys in the progress.
        progress.strays.update({step: [key for key in own if key not in keys] for step, own in progress.strays.items()})
        if progress.unretried is not None and progress.unretried.key in map(shown_key, keys):
            progress.unretried = None
        for changes in self._state.deletions(keys, progress.counts):
            self.has_changed_state = True
            await self._commit(changes, {})
        for results in self._results:
            for outputs in results.withdrawals(keys):
                await self._commit({}, outputs)
        await self._commit({}, {})  # deletes the delivered withdrawals from the commit log
        obstacles = []
        for results in self._results:
            if obstacle := await self._remove_results(results, keys & results.own, erasure):
                obstacles.append(obstacle)
        if cause := await self._compact([self._log.partition]):
            obstacles.append(Obstacle(erasure, cause, stops=False))
        self._log.local.scrub()
        progress.has_erased_traces = False
        return obstacles

    async def _remove_results(self, results: ErasedResults, keys: set[bytes], erasure: Erasure) -> Obstacle | None:
        """Has some keys removed from an output's files. Returns why they stay, if they do."""
        if not keys:
            return None
        name, stops = results.topic.name, not results.takes_withdrawals
        ends = await results.find_rows(await self._own_writers(results))
        if not (results.is_compacted or keys.isdisjoint(results.foreign)):
            return Obstacle(erasure, _mixed_writers(name), stops)
        listed = sorted(keys)
        try:
            for first in range(0, 1 if results.is_compacted else len(listed), KEYS_MAX):
                await results.remove(listed[first : first + KEYS_MAX], ends)
        except Forbidden:
            cause = f"the key stays in {name}, where the app lacks the right `manage`"
            return Obstacle(erasure, cause, stops, lacks_right=True)
        except InvalidRequest as error:
            return Obstacle(erasure, f"the key stays in {name}: {error}", stops)
        return None

    async def _compact(self, partitions: Sequence[RemotePartition]) -> str:
        """Has some partitions of a topic compacted up to their present ends. Returns why that is refused, if it is."""
        topic = partitions[0].topic
        ends = [(0, -1)] * len(topic.partitions)
        try:
            for partition in partitions:
                end = await partition.offsets()
                ends[partition.number] = end.offset, end.leader_epoch
            await compact(self._scheduler, topic, tuple(ends))
        except (Forbidden, InvalidRequest) as error:
            return f"the key stays in {topic.name} until its next compaction: {error}"
        return ""

    async def _pass_compaction_on(self, source: messages.Topic) -> None:
        """Has the compacted outputs and the commit log compacted, after a forced compaction of an input."""
        if erasures.keeps_nothing(self._stage):
            return
        await self._commit({}, {})  # delivers the withdrawals
        await self._commit({}, {})  # deletes them from the commit log
        tables = [results.partitions for results in self._results if results.is_compacted]
        causes = [await self._compact(partitions) for partitions in (*tables, [self._log.partition])]
        self._log.local.scrub()
        obstacles = [Obstacle(last, cause, stops=False) for last in source.erasures[-1:] for cause in causes if cause]
        await self._face(source, obstacles)

    def _give_again(self, keys: Collection[bytes], erasure_id: str) -> None:
        """Makes parcels of the later records of forgotten keys."""
        progress = self._progress
        if not _keys_under(self._log, RETRY):
            progress.retried = {name: at for name, at in progress.retried.items() if not name.startswith(LATER)}
        for name, origins in self._later.items():
            events = [(one.offset, InputEvent(name, one.key, one.timestamp, one)) for one in origins if one.key in keys]
            if events:
                parcel = Parcel(f"{LATER}{erasure_id}/{name}", events)
                self._parcels[parcel.key] = msgspec.msgpack.encode(parcel)
                progress.finished = False


def _naming(searched: Sequence[Erasure]) -> Callable[[bytes], list[Erasure]]:
    """Returns a function that finds the erasures of a key among some erasures."""
    rules = rules_for(searched, 0)  # keys are the same in all partitions
    return lambda key: [rule.erasure for rule in rules.with_key(key)]


def _mixed_writers(topic: str) -> str:
    return f"it cannot tell their results in {topic} from other writers' records with that key"


def _keys_under(log: CommitLog, prefix: bytes) -> list[bytes]:
    return list(log.local.scan(prefix, prefix + b"\xff"))
