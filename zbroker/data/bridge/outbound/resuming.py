"""Decides where a bridge goes on from the positions that its sink keeps, and warns if the source has lost records.

A table, a mirror or an archive stores a `Position`: an offset, with a digest of the record before it. After a restore,
or when a node comes back from an old disk image, the source may have other records at the same offsets. Going on at the
stored offset would then skip them silently. So the position is checked against the source. If the two differ and the
first new record can be found, the bridge goes on there with a warning. Otherwise it stops, unless `--on-diverged`
chooses.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator

from zbroker.base.wait_reasons import Reason
from zbroker.client.admin.admin import Admin
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.lineage import NO_END
from zbroker.client.positions import Position, Verdict, find_resumption, is_omitted_by_restore
from zbroker.data.bridge.endpoint import Away, BridgeError, BridgeRun, NeedsRepair
from zbroker.errors import UnknownTopic
from zbroker.protocol import messages


@contextlib.contextmanager
def waiting_for_deleted(names: Collection[str]) -> Iterator[None]:
    """Raises `NeedsRepair` if a topic that the bridge has used before is deleted, even during the block.

    That is a kind of `Away`, so the bridge warns and waits for the topic.
    """
    try:
        yield
    except UnknownTopic as error:
        name = str(error.details.get("topic") or min(names))
        if name not in names:
            raise
        sentence = f"topic {name!r} is gone, and has to be restored or created again"
        raise NeedsRepair(sentence, Reason("no_topic", name)) from None


def find_open_topic(client: Admin, name: str) -> messages.Topic:
    """Returns a topic that the bridge has used before. Raises `Away` while it is missing or being restored."""
    with waiting_for_deleted([name]):
        topic = find_topic(client, name)
    if topic.restoring:
        raise Away(f"a backup is being restored into topic {name!r}", Reason("restoring", name))
    return topic


def resume(job: BridgeRun, source: PartitionHistory, positions: Iterable[Position], advice: str = "") -> int | None:
    """Returns the first offset that the sink lacks, or None if it has no position. See `find_resumption`.

    Args:
        advice: ends the warning that the sink has records which the source has lost.

    Raises:
        BridgeError: the offset cannot be known, and `--on-diverged` does not choose another.
    """
    found = find_resumption(positions, source)
    if found is None:
        return None
    last = found.last
    place = f"{source.topic.name}/{source.partition}"
    if found.offset is None:
        found = found._replace(offset=_offset_by_epochs(job, source, last))
    if found.offset is None and is_omitted_by_restore(last, source):
        job.warn(
            f"{place} was restored without the last records that {job.settings.sink} has got; the bridge goes on at "
            f"offset {last.offset}, and repeats those records if their app or transaction writes them again"
        )
        return last.offset
    if found.offset is None:
        return _choose_after_divergence(job, source, last)
    if found.lost is not None:
        # A restore also leaves out records below the backup's end, such as results that their app computes again.
        is_restore = last.topic_id != source.topic.topic_id or found.lost is Verdict.NOT_RESTORED
        job.warn(describe_loss(job, source, found.offset, is_restore=is_restore) + advice)
    elif _is_unverified_restore(source, last):
        job.warn(
            f"{place} was restored, and neither it nor the bridge's position says where the backup ended; the bridge "
            f"goes on at offset {found.offset}, and skips new records if the backup ended before that"
        )
    return found.offset


def offset_of_start(start: object, source: PartitionHistory) -> int:
    """Returns the offset to which `--from` points, unless it is `latest`."""
    if isinstance(start, tuple):
        return source.first_newer(start[1] - 1)
    return max(source.start, start) if isinstance(start, int) else source.start


def describe_loss(job: BridgeRun, source: PartitionHistory, offset: int, *, is_restore: bool) -> str:
    """Returns the warning that the sink has records which the source lacks from an offset on."""
    cause = "was restored from a backup that lacks" if is_restore else "has lost"
    return (
        f"{source.topic.name}/{source.partition} {cause} records that {job.settings.sink} has got, from offset "
        f"{offset} on; they stay there, and the bridge goes on with the records that have these offsets now"
    )


def _offset_by_epochs(job: BridgeRun, source: PartitionHistory, last: Position) -> int | None:
    """Returns the offset from which the consumer's leader epochs say that the log was rewritten, or None.

    The offset is not trusted if the log has an earlier record that is newer than all that the sink has got. Say the
    sink has got offsets 0 to 99, with timestamps up to 10:00, and the epochs point to offset 80. If offset 70 now has a
    record of 10:05, the sink cannot have got it, so going on at 80 would skip it.
    """
    offset = job.diverged_at.get((source.topic.name, source.partition))
    if offset is None or offset >= last.offset:
        return None
    if last.newest is not None and last.since <= source.first_newer(last.newest) < offset:
        return None
    return offset


def _is_unverified_restore(source: PartitionHistory, position: Position) -> bool:
    is_ancestor = position.topic_id != source.topic.topic_id
    return is_ancestor and not position.digest and source.lineage.shared_ends[position.topic_id] == NO_END


def _choose_after_divergence(job: BridgeRun, source: PartitionHistory, last: Position) -> int:
    choices = {"earliest": source.start}
    if last.newest is not None and (newer := source.first_newer(last.newest)) < last.offset:
        choices["newer"] = newer
    problem = (
        f"{source.topic.name}/{source.partition} no longer has the records that {job.settings.sink} got before offset "
        f"{last.offset}, as when a node comes back from an old disk image"
    )
    if (offset := choices.get(job.settings.on_diverged or "")) is not None:
        job.warn(f"{problem}; the bridge goes on at offset {offset} (--on-diverged {job.settings.on_diverged})")
        return offset
    advice = f"`--on-diverged earliest` to read all again from offset {source.start}, which repeats records"
    if "newer" in choices:
        advice = (
            f"`--on-diverged newer` to continue at offset {choices['newer']}, after the records that are not newer "
            f"than the sink's, or with {advice}"
        )
    raise BridgeError(f"{problem}, and it is not known where the new records begin; start the bridge with {advice}")
