"""Applies a source's erasures to its mirror: reads the mirror, and has the mirror's cluster erase the copies.

A *mirror* is a topic into which a bridge copies another topic. Other writers may use it too, with the same keys, so the
source's erasure cannot simply be repeated there. Each copy has a *label*, a header that names its original. The bridge
reads the labels, and commits an erasure that is limited to the offsets of the erased copies.

Records that have expired in the mirror, or were purged, have no label left to read, but the mirror's archives, tables
and views may still have them. An erasure reaches these records if the `OwnPrefix` shows that all of them were copies of
records from before the erasure. Otherwise it reaches none of them. If erased copies may be among them, `cluster status`
reports the erasure as not followed. The user ends that finding by making an erasure in the mirror, under the name
`expired-…` that the finding gives.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from functools import cache, partial

from msgspec.structs import replace

from zbroker.base.text import command_line, format_count
from zbroker.client.admin import erase_operations
from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.admin.selected_records import list_ends
from zbroker.client.batch_records import records_of
from zbroker.client.lineage import Lineage
from zbroker.client.periods import ALWAYS, Period, stamps_records
from zbroker.client.records import Record
from zbroker.data.bridge.copy.erased_copies import Reach, erasure_of_copies
from zbroker.data.bridge.copy.labels import Label, original_label, source_label
from zbroker.data.bridge.copy.own_prefix import OwnPrefix
from zbroker.data.bridge.endpoint import BridgeRun, NotFollowed, PositionsMoved, Stopped
from zbroker.data.bridge.outbound.resuming import find_open_topic
from zbroker.errors import Forbidden, OffsetOutOfRange, UnsupportedVersion, ZBrokerError
from zbroker.protocol.copies import MIRROR, concerns, erased_ends, pending_erasures
from zbroker.protocol.erasures import Rule, make_erasure, once_digest, rules_for, short_digest
from zbroker.protocol.features import MANY_ERASURES_LEVEL, level_of
from zbroker.protocol.messages import Erasure, Topic
from zbroker.protocol.unreadable import VOID, find_gap

FETCH_BYTES = 1 << 20
NEW_MIRROR = "or copy the topic into a new topic with a new --group"


def erase_copies(
    job: BridgeRun,
    clients: tuple[BatchClient, BatchClient],
    source: Topic,
    sink: Topic,
    noted: Mapping[int, str],
    new: Container[int],
    prefix_of: Callable[[int], OwnPrefix],
) -> None:
    """Applies the erasures that are new to some partitions. Raises `NotFollowed` if erased records may stay.

    It looks at all partitions, also those of the group's other bridges, so that the mirror's views see one erasure.
    Applying an erasure again removes nothing more.

    Args:
        clients: of the source's cluster, and of the sink's.
        noted: by partition, the id of the last erasure that the group knows as applied.
        new: the partitions that have not been copied before.
    """
    unapplied = {applied_id: _unapplied(source, applied_id) for applied_id in noted.values()}
    if not (erasures := max(unapplied.values(), key=len, default=[])):
        return
    present = find_open_topic(clients[1], sink.name)
    if present.topic_id != sink.topic_id:
        raise PositionsMoved
    with _as_obstacle(sink):
        mirror = _Mirror(job, clients, source, present, prefix_of)
        found = mirror.search(erasures)
    obstacles = []
    for erasure, reaches in zip(erasures, found, strict=True):
        try:
            with _as_obstacle(sink):
                mirror.erase(erasure, reaches)
        except NotFollowed as obstacle:  # it holds up no later erasure
            obstacles.append(obstacle)
    if obstacles:
        raise obstacles[0]
    missed = {
        erasure.id
        for number, applied_id in noted.items()
        for erasure in unapplied[applied_id]
        if number not in new and mirror.misses_expired(erasure, number)
    }
    _check_settled(present, erasures, missed)


def _check_settled(sink: Topic, erasures: Sequence[Erasure], missed: Container[str]) -> None:
    """Raises `NotFollowed` for the erasures that have missed expired copies, unless the user has settled them.

    The user does so with an erasure in the mirror, whose name stands for one of them and all before it. Its keys cannot
    show that, since their digests have another salt.
    """
    first_id = next(iter(Lineage(sink, 0).shared_ends))
    made = {one.once for one in sink.erasures}
    names: list[str] = []
    for erasure in erasures:
        name = f"expired-{short_digest(f'{erasure.id}/{first_id}'.encode())}"
        if once_digest(name) in made:
            names.clear()
        elif erasure.id in missed:
            names.append(name)
    if names:
        way = command_line("topic erase", sink.name, once=names[-1])
        raise NotFollowed(
            f"{format_count(len(names), 'erasure')} cannot reach the mirror's expired records, which may be another "
            "writer's, so its archives, tables and views keep them. Erase the same keys and times on the sink's "
            f"cluster, ending with `{way}`. That also takes other sites' and corrected records; to erase nothing, "
            "give it an unused key"
        )


@contextlib.contextmanager
def _as_obstacle(sink: Topic) -> Iterator[None]:
    """Turns a lasting refusal of the sink's cluster into `NotFollowed`."""
    try:
        yield
    except Forbidden as error:
        grant = f"`zbroker user allow NAME --manage {sink.name}`"
        raise NotFollowed(f"{error}; to let the bridge erase its copies, run {grant} on the sink's cluster") from None
    except ZBrokerError as error:
        if error.retriable:
            raise
        raise NotFollowed(f"{sink.name} keeps erased records, since {error}; solve that, {NEW_MIRROR}") from None


def compact_copies(job: BridgeRun, client: BatchClient, sink: Topic, partition: int, compaction: Erasure) -> None:
    """Has a compacted mirror compacted, so that what its source's tombstones have replaced leaves it too."""
    if "compact" not in str(sink.settings["cleanup"]):
        return
    compaction_id = f"copies-{short_digest(f'{compaction.id}/{partition}'.encode())}"
    try:
        run_operation(client, lambda: erase_operations.compact_topic(sink.name, compaction_id))
    except ZBrokerError as error:
        if error.retriable:
            raise
        job.warn(f"earlier versions stay in {sink.name} until its next compaction, since {error}")


def _unapplied(source: Topic, applied_id: str) -> list[Erasure]:
    pending = pending_erasures(MIRROR, source.erasures, applied_id)
    if pending is None:
        pending = [one for one in source.erasures if concerns(MIRROR, one)]
    return [one for one in pending if not one.is_compaction]


class _Mirror:
    """A sink, up to the ends that it has now."""

    def __init__(
        self, job: BridgeRun, clients: tuple[BatchClient, BatchClient], source: Topic, sink: Topic,
        prefix_of: Callable[[int], OwnPrefix],
    ) -> None:  # fmt: skip
        source_client, client = clients
        self._job = job
        self._client = client
        self._source = source
        self._sink = sink
        self._ends = list(run_operation(client, lambda: list_ends(sink)))
        self._numbers = range(min(len(source.partitions), len(sink.partitions)))
        self._history = cache(partial(PartitionHistory, source_client, source))
        self._prefix_of = cache(prefix_of)
        self._newest_below = cache(self._find_newest_below)
        self._purges = [one for one in sink.erasures if one.is_purge]

    def search(self, erasures: Sequence[Erasure]) -> list[dict[int, Reach]]:
        """Returns what each erasure reaches in each partition."""
        periods = list(map(self._period_of, erasures))
        period = Period(min(one.since for one in periods), max(one.until for one in periods))
        found: list[dict[int, Reach]] = [{} for _ in erasures]
        for number in self._numbers:
            start = -1
            # Records that expire before they are read may be another writer's, so the search then begins again.
            while start < self._ends[number].log_start_offset:
                start = self._ends[number].log_start_offset
                searched = self._search_partition(number, erasures, period)
            for reaches, reach in zip(found, searched, strict=True):
                reaches[number] = reach
        return found

    def _hides_times(self, erasure: Erasure) -> bool:
        """Returns whether an erasure has a period, and the copies have other times than their originals."""
        return stamps_records(self._sink) and (bool(erasure.since) or erasure.until is not None)

    def _period_of(self, erasure: Erasure) -> Period:
        """Returns the times that the copies of an erasure's records may have."""
        return (
            ALWAYS if self._hides_times(erasure) else Period.between(("time", erasure.since), ("time", erasure.until))
        )

    def _search_partition(self, number: int, erasures: Sequence[Erasure], period: Period) -> list[Reach]:
        lineage = Lineage(self._source, number)
        rules = rules_for(erasures, number)
        searches = {
            rule: (
                self._period_of(rule.erasure),
                erased_ends(rule.erasure, self._source, number),
                Reach(self._first_reached(rule.erasure, number)),
            )
            for rule in rules
        }

        def own_label(record: Record) -> Label | None:
            label = original_label(record)
            is_own = label is not None and label.partition == number and label.topic_id in lineage.shared_ends
            return label if is_own else None

        for record in self._records(number, period):
            label = own_label(record)
            for rule in rules.with_key(record.key):
                times, ends, reach = searches[rule]
                if record.timestamp in times:
                    is_erased = label is not None and self._is_erased(rule, ends, label)
                    reach.add(record.offset, record.key, is_erased=is_erased)
                    reach.is_shared |= label is None
        return [reach for *_, reach in searches.values()]

    def _is_erased(self, rule: Rule, ends: Mapping[str, int], label: Label) -> bool:
        """Returns whether an erasure has removed the original of a copy that has its keys and times."""
        if label.offset >= ends.get(label.topic_id, 0) or not rule.has_offset(label.offset):
            return False
        erasure = rule.erasure
        # After an unclean election, later records get offsets below the end.
        may_be_later = erasure.made_in is None and self._source.partitions[label.partition].leader_epoch > rule.epoch
        if not (may_be_later or self._hides_times(erasure)):
            return True
        history = self._history(label.partition)
        is_in_log = history.lineage.first_written_in(label.offset) == label.topic_id
        return not (is_in_log and isinstance(history.record_at(label.offset), Record))

    def _records(self, number: int, period: Period, first: int = 0) -> Iterator[Record]:
        offset, end = max(first, self._ends[number].log_start_offset), self._ends[number].offset
        while offset < end:
            if self._job.stopping.is_set():
                raise Stopped
            try:
                reply, batches = self._client.read(self._sink, number, offset, size=FETCH_BYTES, period=period)
            except OffsetOutOfRange as error:
                if (gap := find_gap(error, offset)) is None:
                    raise PositionsMoved from None
                offset = min(gap.offsets.stop, end)
                self._ends[number] = replace(self._ends[number], log_start_offset=offset, removed_until=None)
                continue
            if reply.next_offset <= offset:
                raise NotFollowed(f"an open transaction in {self._sink.name} hides copies that may be erased")
            for batch in batches:
                yield from (one for one in records_of(batch, self._sink.name, number, offset) if one.offset < end)
            offset = reply.next_offset
            self._job.note_call_progress()

    def erase(self, erasure: Erasure, reaches: Mapping[int, Reach]) -> None:
        """Commits an erasure of the mirror, unless it would reach nothing."""
        count = sum(reach.count for reach in reaches.values())
        if self._hides_times(erasure):
            if not count:
                return
            way = command_line("topic alter", self._sink.name, set="timestamp=create")
            raise NotFollowed(
                f"the copies in {self._sink.name} have the time of their arrival, so an erased period cannot be found. "
                f"Erase them there, and run `{way}`, {NEW_MIRROR}"
            )
        reaches_expired = any(self._reaches_expired(erasure, number) for number in reaches)
        is_known = bool(self._known_as(erasure))
        if not count and (is_known or not reaches_expired):
            return
        bounds = {number: one.bounds(self._ends[number].offset) for number, one in reaches.items()}
        has_other_partitions = any(end.offset for end in self._ends[len(self._numbers) :])
        is_shared = has_other_partitions or any(reach.is_shared for reach in reaches.values())
        own = erasure_of_copies(erasure, bounds, [end.leader_epoch for end in self._ends], is_shared=is_shared)
        # If the mirror knows the id or the name, copies have arrived since, or another site has chosen the same --once.
        if is_known or (erasure.name is not None and count and not reaches_expired and not self._shares_salts()):
            own = self._rename(own, reaches)
        if self._client.feature_level() < level_of(own):  # a node of 0.28 would take it, and erase nothing
            raise UnsupportedVersion("its cluster needs an upgrade, and then `zbroker cluster finish-upgrade`")
        if "compact" in str(self._sink.settings["cleanup"]) and "compact" not in str(self._source.settings["cleanup"]):
            run_operation(self._client, lambda: erase_operations.validate(self._sink, own))
            newest = {number: set(filter(one.keys.get, one.keys)) for number, one in reaches.items()}
            run_operation(self._client, lambda: erase_operations.delete_keys(self._sink, newest))
        run_operation(self._client, lambda: erase_operations.commit_and_clean(self._sink, own))
        if count:
            self._job.say(f"erased {format_count(count, 'record')} in {self._sink.name}, as in {self._source.name}")

    def _known_as(self, erasure: Erasure) -> list[Erasure]:
        """Returns the mirror's erasures that have the id or the name of one."""
        return [one for one in self._sink.erasures if one.id == erasure.id or (one.once and one.once == erasure.once)]

    def _purged_below(self, erasure: Erasure, number: int) -> int:
        """Returns the offset below which purges may have taken records of an erasure's period from a partition."""
        since = self._period_of(erasure).since
        purges = ((one.made_in or one).end_offsets for one in self._purges if (one.until or 0) > since)
        return min(max((ends[number] for ends in purges if number < len(ends)), default=0), self._ends[number].offset)

    def _expired_below(self, erasure: Erasure, number: int) -> int:
        return max(self._ends[number].log_start_offset, self._purged_below(erasure, number))

    def _first_reached(self, erasure: Erasure, number: int) -> int:
        return 0 if self._reaches_expired(erasure, number) else self._expired_below(erasure, number)

    def _find_newest_below(self, number: int, offset: int) -> Label | None:
        """Returns an upper bound for the labels of the mirror's records below an offset.

        Returns None if there are no such records, or if they are not all known to be copies of this source.
        """
        if not offset or (prefix := self._prefix_of(number)).end < offset:
            return None
        for record in self._records(number, ALWAYS, offset):
            if record.offset >= prefix.end:
                break
            if label := source_label(record):
                return label._replace(offset=label.offset - 1)
        return prefix.last

    def _reaches_expired(self, erasure: Erasure, number: int) -> bool:
        """Returns whether a partition has expired records, and all were copies from offsets that an erasure reaches."""
        label, bounds = self._newest_below(number, self._expired_below(erasure, number)), Rule(erasure, number).bounds
        if label is None or self._hides_times(erasure) or (bounds and (bounds[0] or label.offset >= bounds[1])):
            return False
        ends = erased_ends(erasure, self._source, number)
        return label.topic_id in ends and label.offset < ends[label.topic_id]

    def misses_expired(self, erasure: Erasure, number: int) -> bool:
        """Returns whether erased copies may have expired in a partition, and `erase` does not reach them."""
        end, purged_below = self._ends[number], self._purged_below(erasure, number)
        is_recent = end.removed_until is None or end.removed_until >= max(erasure.since or 0, VOID + 1)
        has_lost = purged_below or (end.log_start_offset and is_recent)
        if not (has_lost and any(erased_ends(erasure, self._source, number).values())):
            return False
        # If the erasure was applied before, it reached the expired records only if its first range begins at 0.
        if known := self._known_as(erasure):
            runs = (Rule(one, number).bounds for one in known if one.id == erasure.id)
            return not any(not run or (run[0] == 0 and run[1] >= purged_below) for run in runs)
        return not self._reaches_expired(erasure, number)

    def _shares_salts(self) -> bool:
        return self._client.feature_level() >= MANY_ERASURES_LEVEL

    def _rename(self, erasure: Erasure, reaches: Mapping[int, Reach]) -> Erasure:
        """Returns an erasure under an id of its own. The id may salt the keys' digests, so these are made again."""
        keys = {key for reach in reaches.values() for key in reach.keys} if erasure.keys else ()
        name = short_digest(repr((erasure.id, erasure.ends, erasure.ranges)).encode())
        new = make_erasure(
            f"copies-{name}", erasure.ends, keys, erasure.since, erasure.until, name if erasure.once else None,
            salt=self._sink.topic_id if self._shares_salts() else "",
        )  # fmt: skip
        return replace(new, ranges=erasure.ranges)
