"""What clients of a cluster saw, and checks of it that need no look inside the nodes.

Record every send, poll and answer of simulated or real clients in a `History`, then call `check`. It returns a sentence
for each broken promise, with offsets, values and clients. Each value must be sent only once. A send whose outcome is
unknown may have taken effect or not.

The checks are those of Jepsen's Kafka workload: inconsistent offsets, lost writes, unseen writes, duplicates, G1a,
skipped polls, and polls and sends out of order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Literal

SendOutcome = Literal["unknown", "ok", "fail"]
Problems = Iterator[str]


@dataclass(slots=True)
class Send:
    """One record sent.

    Attributes:
        partition: topic id and number, as "id/0"; empty while it is not known.
        order: counts the producer's sends.
        idempotent: the log may have it only once.
        ordered: the log must have it after what the producer sent to the partition before.
        outcome: `fail` means that the log certainly does not have it.
        began, ended: seconds.
    """

    client: str
    partition: str
    value: bytes
    order: int
    began: float
    idempotent: bool = True
    ordered: bool = True
    outcome: SendOutcome = "unknown"
    offset: int = -1
    ended: float = -1.0
    error: str = ""


@dataclass(slots=True)
class Poll:
    """The records of one partition that one call handed to an application.

    Attributes:
        session: numbers the consumer's assignments. Within one, each poll goes on where the last one ended.
        start, next: the consumer's positions before and after.
        records: offsets and values.
        pushed: at least some of them were pushed.
    """

    client: str
    partition: str
    session: int
    start: int
    next: int
    records: list[tuple[int, bytes]]
    at: float
    pushed: bool = False


@dataclass(slots=True)
class ReportedEnd:
    """A partition's end offset, its high watermark, as a node answered it."""

    client: str
    partition: str
    node: str
    began: float
    ended: float
    offset: int


@dataclass(slots=True)
class History:
    """A record of everything that the simulated clients have observed.

    Attributes:
        excused: partitions that may lose acknowledged records, each with the reason.
        spared: for each partition in `excused`, the first offset that may be lost. Earlier records must not be lost.
        deleted: for each partition, the offset below which its records were deleted.
    """

    sends: list[Send] = field(default_factory=list)
    polls: list[Poll] = field(default_factory=list)
    reported_ends: list[ReportedEnd] = field(default_factory=list)
    excused: dict[str, str] = field(default_factory=dict)
    spared: dict[str, int] = field(default_factory=dict)
    deleted: dict[str, int] = field(default_factory=dict)

    def acknowledged(self) -> Iterator[Send]:
        """Yields the acknowledged sends that must not be lost."""
        for send in self.sends:
            if send.outcome != "ok" or send.offset < 0:
                continue
            if not self.may_be_lost(send.partition, send.offset):
                yield send

    def may_be_lost(self, partition: str, offset: int) -> bool:
        """Returns whether the record at an offset is allowed to be lost or replaced."""
        return partition in self.excused and offset >= self.spared.get(partition, 0)

    def kept(self) -> Iterator[Send]:
        """Yields the acknowledged sends that must not be lost and were not deleted."""
        for send in self.acknowledged():
            if send.offset >= self.deleted.get(send.partition, 0):
                yield send

    def seen(self) -> dict[str, dict[int, bytes]]:
        """Returns the polled values by partition and offset. If an offset was polled twice, the first value is used."""
        found: dict[str, dict[int, bytes]] = {}
        for poll in self.polls:
            rows = found.setdefault(poll.partition, {})
            for offset, value in poll.records:
                rows.setdefault(offset, value)
        return found


def inconsistent_offsets(history: History) -> Problems:
    """An offset has the same value for every client, for ever."""
    known: dict[tuple[str, int], tuple[bytes, str]] = {}
    for partition, offset, value, who in _sightings(history):
        before = known.setdefault((partition, offset), (value, who))
        if before[0] != value and not history.may_be_lost(partition, offset):
            yield (
                f"inconsistent: offset {offset} of {partition} is {_shown(before[0])} for {before[1]} "
                f"and {_shown(value)} for {who}"
            )


def _sightings(history: History) -> Iterator[tuple[str, int, bytes, str]]:
    for send in history.sends:
        if send.outcome == "ok" and send.offset >= 0:
            yield send.partition, send.offset, send.value, f"its sender {send.client}"
    for poll in history.polls:
        for offset, value in poll.records:
            yield poll.partition, offset, value, f"the reader {poll.client}"


def lost_writes(history: History) -> Problems:
    """Each acknowledged record below the highest polled offset was polled."""
    seen = history.seen()
    highest = {partition: max(rows, default=-1) for partition, rows in seen.items()}
    for send in history.kept():
        rows = seen.get(send.partition, {})
        if send.offset < highest.get(send.partition, -1) and send.offset not in rows:
            yield (
                f"lost: {_shown(send.value)} of {send.client}, acknowledged at offset {send.offset} of "
                f"{send.partition}, was polled by nobody, though {highest[send.partition]} was"
            )


def never_read(history: History) -> Problems:
    """Each acknowledged record was polled, once consumers have read everything."""
    seen = history.seen()
    for send in history.kept():
        if send.offset not in seen.get(send.partition, {}):
            yield (
                f"unseen: {_shown(send.value)} of {send.client}, acknowledged at offset {send.offset} of "
                f"{send.partition} at {send.ended:.3f} s, was never polled"
            )


def duplicates(history: History) -> Problems:
    """No value of an idempotent producer has two offsets."""
    idempotent = {send.value for send in history.sends if send.idempotent}
    places: dict[tuple[str, bytes], int] = {}
    for partition, offset, value, who in _sightings(history):
        if value not in idempotent or partition in history.excused:
            continue
        before = places.setdefault((partition, value), offset)
        if before != offset:
            yield (f"duplicate: {_shown(value)} stands at offset {before} of {partition} and, for {who}, at {offset}")


def failed_but_read(history: History) -> Problems:
    """No record was polled whose send had failed for certain (G1a)."""
    failed = {send.value: send for send in history.sends if send.outcome == "fail"}
    for poll in history.polls:
        for offset, value in poll.records:
            send = failed.get(value)
            if send is not None:
                yield (
                    f"G1a: {_shown(value)} of {send.client} failed for certain ({send.error}), and {poll.client} "
                    f"polled it at offset {offset} of {poll.partition}"
                )


def unsent(history: History) -> Problems:
    """Each polled value was sent, and to that partition."""
    sent = {send.value: send.partition for send in history.sends}
    for poll in history.polls:
        for offset, value in poll.records:
            if sent.get(value) not in ("", poll.partition):
                yield (
                    f"invented: {poll.client} polled {_shown(value)} at offset {offset} of {poll.partition}, where "
                    f"nobody sent it (sent to: {sent.get(value)})"
                )


def poll_order(history: History) -> Problems:
    """Within an assignment, each poll begins where the last one ended, and offsets grow."""
    positions: dict[tuple[str, str, int], int] = {}
    for poll in history.polls:
        who = (poll.client, poll.partition, poll.session)
        expected = positions.get(who)
        if expected is not None and poll.start != expected:
            kind = "skipped" if poll.start > expected else "went back"
            yield (
                f"poll order: {poll.client} {kind} from {expected} to {poll.start} in {poll.partition} "
                f"at {poll.at:.3f} s"
            )
        last = poll.start - 1
        for offset, _ in poll.records:
            if offset <= last or offset >= poll.next:
                yield (
                    f"poll order: {poll.client} polled offset {offset} of {poll.partition} after {last}, in a poll "
                    f"from {poll.start} to {poll.next}"
                )
            last = offset
        positions[who] = poll.next


def send_order(history: History) -> Problems:
    """Records of one idempotent producer have offsets in the order in which they were sent."""
    last: dict[tuple[str, str], Send] = {}
    for send in sorted(history.acknowledged(), key=lambda send: send.order):
        if not send.ordered:
            continue
        who = (send.client, send.partition)
        before = last.get(who)
        if before is not None and before.offset >= send.offset:
            yield (
                f"send order: {send.client} sent {_shown(before.value)} before {_shown(send.value)} to "
                f"{send.partition}, and they stand at {before.offset} and {send.offset}"
            )
        last[who] = send


def gaps(history: History) -> Problems:
    """A consumer that got two records got every record in between that any consumer saw."""
    seen = {partition: sorted(rows) for partition, rows in history.seen().items() if partition not in history.excused}
    got: dict[tuple[str, str, int], set[int]] = {}
    for poll in history.polls:
        who = (poll.client, poll.partition, poll.session)
        got.setdefault(who, set()).update(offset for offset, _ in poll.records)
    for (client, partition, session), offsets in got.items():
        if not offsets or partition not in seen:
            continue
        first, last = min(offsets), max(offsets)
        first = max(first, history.deleted.get(partition, 0) - 1)
        for offset in seen[partition]:
            if first < offset < last and offset not in offsets:
                yield (
                    f"gap: {client} (session {session}) got offsets {first} and {last} of {partition} but not "
                    f"{offset}, which others got"
                )


def stale_ends(history: History) -> Problems:
    """An end offset that was asked for after a record was acknowledged is higher than the record's."""
    acknowledged: dict[str, list[Send]] = {}
    for send in history.acknowledged():
        acknowledged.setdefault(send.partition, []).append(send)
    for asked in history.reported_ends:
        for send in acknowledged.get(asked.partition, ()):
            if 0 <= send.ended <= asked.began and send.offset >= asked.offset:
                yield (
                    f"stale end: {asked.node} told {asked.client} at {asked.ended:.3f} s that {asked.partition} ends "
                    f"at {asked.offset}, and offset {send.offset} had been acknowledged at {send.ended:.3f} s"
                )
                break


SAFETY_CHECKS: tuple[Callable[[History], Problems], ...] = (
    inconsistent_offsets, lost_writes, duplicates, failed_but_read, unsent, poll_order, send_order, gaps, stale_ends,
)  # fmt: skip
"""Promises that hold at any time."""


def check(history: History, *, drained: bool = False, most: int = 10) -> list[str]:
    """Checks a history, and returns a message for each violated guarantee.

    Args:
        drained: whether the cluster is healthy again, and a consumer has read every partition to its end.
        most: the maximum number of messages to return.
    """
    checks: Iterable[Callable[[History], Problems]] = (*SAFETY_CHECKS, never_read) if drained else SAFETY_CHECKS
    problems: list[str] = []
    for each in checks:
        for problem in each(history):
            problems.append(problem)
            if len(problems) >= most:
                return problems
    return problems


def _shown(value: bytes) -> str:
    text = value[:40].decode(errors="replace")
    return repr(text.rstrip("."))
