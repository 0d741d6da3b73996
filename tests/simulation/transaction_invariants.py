"""What must be true of transactions in a simulated cluster at every step: the rules that begin with `transaction-`.

Owns each transaction's outcome, as the first witness told it: an answer to its producer, a marker, a queue's job, or a
group's offset. Compares every later witness with that, and every reply and push with the stored log
(`transaction_log`). Never looks at a coordinator's or a leader's own state, and never changes anything.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from simulation.transaction_log import Batch, Run, TransactionLog

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.groups.records import partition_of
from zbroker.core.log import file_names
from zbroker.core.log.packs.view import PackedFiles
from zbroker.core.log.segment import ScanCursor, scan
from zbroker.core.metadata.quorum import FOLDER
from zbroker.errors import OffsetOutOfRange
from zbroker.protocol import frames as wire
from zbroker.protocol import markers, messages
from zbroker.protocol.batch import BatchHeader, Buffer, iter_batches
from zbroker.protocol.peer_messages import NUMBER_MASK
from zbroker.shared.topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC, is_internal
from zbroker.testing.simulator.clients import read_values
from zbroker.testing.simulator.cluster import Observer
from zbroker.testing.simulator.errors import InvariantViolated

if TYPE_CHECKING:
    from simulation.committed_log import CommittedLog
    from simulation.invariants import Invariants

    from zbroker.testing.simulator.cluster import Process, SimulatedCluster
    from zbroker.testing.simulator.disk_logs import DiskLog, StoredBatch
    from zbroker.testing.simulator.history import Poll


class Place(NamedTuple):
    """A partition."""

    topic: str
    topic_id: str
    partition: int

    @property
    def folder(self) -> str:
        return partition_folder(self.topic_id, self.partition)

    @property
    def listed(self) -> messages.TopicPartitions:
        return messages.TopicPartitions(topic=self.topic, topic_id=self.topic_id, partitions=[self.partition])


class Consumed(NamedTuple):
    """The offsets of which a transaction's records are the results, from `first` to before `next`."""

    group: str
    place: Place
    first: int
    next: int


@dataclass(slots=True, eq=False)
class Transaction:
    """One transaction of an application. Its name is in its values, and in the metadata of its offsets.

    Attributes:
        values: what it has sent.
        wants_commit: what its application has asked for; None before.
        is_committed: its outcome, None while nobody has told it. `witness`: who did first.
        is_exposed: it shares its epoch with a transaction of which a request may come late, as only Kafka's older
            protocol allows. It is promised no atomicity.
    """

    name: str
    transactional_id: str
    values: list[bytes] = field(default_factory=list)
    consumed: list[Consumed] = field(default_factory=list)
    wants_commit: bool | None = None
    is_committed: bool | None = None
    witness: str = ""
    is_exposed: bool = False

    def __str__(self) -> str:
        return f"transaction {self.name} of {self.transactional_id}"


class TransactionObserver(Observer):
    """Checks all transactions of a cluster, and all reads of its users' topics.

    Attributes:
        transactions: by name.
        aging: topics of which only age deletes records.
        checks: how many comparisons were made.
        hits: how often a fault struck a node, by what the node was to a transaction and by that one's state.
    """

    def __init__(self, invariants: Invariants) -> None:
        self.transactions: dict[str, Transaction] = {}
        self.aging: set[str] = set()
        self.checks: Counter[str] = Counter()
        self.hits: Counter[str] = Counter()
        self._invariants = invariants
        self._logs: dict[str, TransactionLog] = {}
        self._senders: dict[bytes, Transaction] = {}
        self._stored: dict[bytes, tuple[TransactionLog, Batch]] = {}
        self._decisions: dict[tuple[int, int], tuple[bool, str]] = {}
        """By producer id and the transaction's number: whether its first marker commits, and where that is."""
        self._positions: dict[tuple[str, Place], int] = {}
        """By group: the highest offset of a transaction that is known to be committed."""
        self._requests: dict[tuple[Process, bytes, int], tuple[Any, dict[tuple[str, Place], int]]] = {}
        self._full: set[str] = set()
        """Nodes whose disks have been full."""

    def log(self, folder: str) -> TransactionLog:
        found = self._logs.get(folder)
        if found is None:
            found = self._logs[folder] = TransactionLog(folder)
        return found

    def _topic(self, folder: str) -> Any:
        return self._invariants.metadata.topics.get(folder.partition("/")[2].partition("/")[0])

    def _is_watched(self, folder: str) -> bool:
        return folder != FOLDER and ((topic := self._topic(folder)) is None or not is_internal(topic.name))

    # Applications ---

    def begin(self, name: str, transactional_id: str) -> Transaction:
        transaction = self.transactions[name] = Transaction(name, transactional_id)
        return transaction

    def new_value(self, transaction: Transaction) -> bytes:
        """The value of a transaction's next record."""
        value = f"{transaction.name}:{len(transaction.values)}".encode()
        transaction.values.append(value)
        self._senders[value] = transaction
        return value

    def on_outcome(self, transaction: Transaction, is_committed: bool, witness: str) -> None:
        """Somebody tells a transaction's outcome."""
        if transaction.is_exposed:
            return
        self.checks["transaction-atomic witnesses"] += 1
        outcome = "committed" if is_committed else "aborted"
        if is_committed and not transaction.wants_commit:
            raise InvariantViolated(f"transaction-atomic: {transaction} is committed by {witness}; nobody asked for it")
        if transaction.is_committed is None:
            transaction.is_committed, transaction.witness = is_committed, witness
            self.checks[f"transaction-atomic {outcome}"] += 1
        elif transaction.is_committed != is_committed:
            raise InvariantViolated(
                f"transaction-atomic: {transaction} is {outcome} by {witness}, and not by {transaction.witness}"
            )
        for group, place, _, position in transaction.consumed if is_committed else ():
            self._positions[group, place] = max(self._positions.get((group, place), -1), position)

    # Logs ---

    def on_write(self, process: Process, copy: DiskLog, added: list[StoredBatch], cut: int) -> None:
        """See `Observer`."""
        if not self._is_watched(copy.folder):
            return
        log = self.log(copy.folder)
        new = {(each.base, each.epoch) for each in added if not each.compacted} - log.written.keys()
        for data in () if not new else _read_files(process, copy) if added is copy.batches else copy.last_write:
            batch = Batch.decode(bytes(data))
            if (batch.header.base_offset, batch.header.leader_epoch) in new:
                log.on_written(batch)
        if process.machine.disk.free_bytes is not None:
            self._full.add(process.name)
        if copy.start > log.start:
            self._check_deletion(process, log, copy.start)
            log.start = copy.start

    def _check_deletion(self, process: Process, log: TransactionLog, start: int) -> None:
        topic = self._topic(log.folder)
        if topic is None or topic.name not in self.aging or self._full:
            return
        self.checks["transaction-retention deletions"] += 1
        _, stable = log.stable_range(start, log.start)
        if stable < start:
            raise InvariantViolated(
                f"transaction-retention: {process.name} has deleted {log.folder} up to {start} for its age, and an "
                f"open transaction holds readers back at {stable}"
            )

    def on_committed(self, process: Process, folder: str, batches: Iterable[StoredBatch]) -> None:
        """A leader has committed these."""
        if not self._is_watched(folder):
            return
        log = self.log(folder)
        for stored in batches:
            batch = log.written[stored.base, stored.epoch]
            if batch.header.is_transactional:
                self._check_flushed(process, folder, stored)
            self._commit(log, batch, process.machine.disk_logs.of(folder).start)

    def _check_flushed(self, process: Process, folder: str, stored: StoredBatch) -> None:
        self.checks["transaction-durable batches"] += 1
        if process.machine.disk_logs.of(folder).flushed < stored.next:
            raise InvariantViolated(f"transaction-durable: {process.name} commits {stored} of {folder} unflushed")

    def _commit(self, log: TransactionLog, batch: Batch, log_start: int = 0) -> None:
        header = batch.header
        if header.is_marker:
            self._check_marker(log, header, log_start)
        run = log.on_committed(batch)
        for offset, _, value in batch.records:
            if value in self._senders:
                self._check_record(log, batch, offset, value)
        if run is not None and header.is_marker:
            for transaction in self._transactions_of(run):
                witness = f"the marker at {header.base_offset} of {log.folder}"
                self.on_outcome(transaction, markers.read_marker(header).commit, witness)

    def _check_marker(self, log: TransactionLog, header: BatchHeader, log_start: int) -> None:
        what, commit = f"the marker at {header.base_offset} of {log.folder}", markers.read_marker(header).commit
        # A replica that began behind a deleted marker has never seen it. A copy is harmless if it ends no batches.
        is_harmless = log.marker_offsets.get(header.producer_id, 0) < log_start and header.producer_id not in log.open
        if header.base_sequence <= log.decisions.get(header.producer_id, -1) and not is_harmless:
            raise InvariantViolated(f"transaction-atomic: {what} repeats an earlier decision")
        number = header.base_sequence & NUMBER_MASK
        outcome, other = self._decisions.setdefault((header.producer_id, number), (commit, what))
        if outcome != commit:
            raise InvariantViolated(f"transaction-atomic: {what} contradicts {other}")

    def _check_record(self, log: TransactionLog, batch: Batch, offset: int, value: bytes) -> None:
        transaction, what = self._senders[value], f"{value.decode()} at {offset} of {log.folder}"
        if batch.run is None:
            raise InvariantViolated(f"transaction-atomic: {what} is stored outside of its transaction")
        before, first = self._stored.get(value, (None, batch))
        if before is log and first is not batch and not transaction.is_exposed:
            raise InvariantViolated(f"transaction-atomic: {what} is at {first.header.base_offset} too")
        self._stored[value] = log, batch
        sharing = [each for each in self._transactions_of(batch.run) if not each.is_exposed]
        if len(sharing) > 1:
            raise InvariantViolated(f"transaction-atomic: {what} makes one of {sharing[0]} and {sharing[1]}")

    def _transactions_of(self, run: Run) -> list[Transaction]:
        values = (value for batch in run.batches for _, _, value in batch.records)
        return list(dict.fromkeys(self._senders[value] for value in values if value in self._senders))

    def on_unclean_election(self, ledger: CommittedLog, *, is_accepted: bool) -> None:
        """Takes back what the new leader lacks. That is nothing transactional, unless a person accepted the loss."""
        if not self._is_watched(ledger.folder):
            return
        log = self.log(ledger.folder)
        kept = []
        for batch in log.batches:
            base = batch.header.base_offset
            found = next(iter(ledger.batches_between(base, ledger.end)), None)
            is_replaced = found is not None and found.base == base and found.epoch != batch.header.leader_epoch
            if base >= ledger.end or is_replaced:
                break
            kept.append(batch)
        for batch in () if is_accepted else log.batches[len(kept) :]:
            if batch.header.is_transactional:
                raise InvariantViolated(
                    f"transaction-durable: an election has lost offset {batch.header.base_offset} of {log.folder}"
                )
        self.checks["transaction-durable elections"] += 1
        log.clear()
        for batch in kept:
            log.on_committed(batch)
        for stored in ledger.batches_between(kept[-1].header.next_offset if kept else 0, ledger.end):
            self._commit(log, log.written[stored.base, stored.epoch])

    # What nodes say ---

    def on_request(self, process: Process, route: bytes, head: bytes) -> None:
        """See `Observer`."""
        if b"fetch" in head or b"list_offsets" in head:
            request = wire.decode_request(head)
            known = dict(self._positions) if isinstance(request, messages.FetchOffsets) else {}
            self._requests[process, route, request.id] = request, known

    def on_reply(self, process: Process, to: Any, message: Any, body: Buffer | None) -> None:
        """See `Observer`."""
        request, known = self._requests.pop((process, to.client, to.id), (None, {}))
        if isinstance(message, messages.WorkReply):
            for job in message.jobs:
                if job.value in self._senders:
                    self.on_outcome(self._senders[job.value], True, f"a queue at {process.name}")
        elif isinstance(message, messages.FetchOffsetsReply) and request is not None:
            self._check_positions(process, request.group, known, message)
        elif isinstance(message, messages.FetchReply) and request is not None:
            log = self._check_ends(f"{process.name} answers", message)
            if request.isolation == "committed" and message.next_offset > max(message.high_watermark, request.offset):
                raise InvariantViolated(f"transaction-reads: {process.name} serves beyond its end: {message!r}")
            self.check_chunk(
                f"{process.name} serves", log, body or b"", request.offset, message.next_offset, request.isolation
            )
        elif isinstance(message, messages.ListOffsetsReply) and request is not None:
            self._check_offset(process, self._check_ends(f"{process.name} answers", message), request, message)

    def on_push(self, process: Process, subject: bytes, head: messages.Push, batch: Buffer | None) -> None:
        """See `Observer`."""
        who = f"{process.name} pushes"
        log = self._check_ends(who, head)
        for _, header in iter_batches(batch or b""):
            if header.next_offset > head.high_watermark:
                raise InvariantViolated(f"transaction-reads: {who} offset {header.base_offset} with {head!r}")
            self.check_chunk(who, log, batch, header.base_offset, header.next_offset, "committed")

    def _check_ends(self, who: str, told: Any) -> TransactionLog:
        """The last stable offset that a node names is neither too high nor stale."""
        log = self.log(partition_folder(told.topic_id, told.partition))
        self.checks["transaction-stable ends"] += 1
        self.checks["transaction-stable held back"] += told.replicated_end >= 0
        end = max(told.high_watermark, told.replicated_end)
        least, most = log.stable_range(end, told.log_start_offset)
        # A node that has just deleted the beginning of an open transaction may still be looking for the rest.
        least = min(least, max(log.stable_range(end, 0)[0], told.log_start_offset))
        if not least <= told.high_watermark <= most:
            raise InvariantViolated(
                f"transaction-stable: {who} {told!r}, and the last stable offset is {least} to {most}"
            )
        return log

    def _check_offset(
        self, process: Process, log: TransactionLog, request: messages.ListOffsets, reply: messages.ListOffsetsReply
    ) -> None:
        is_latest = request.at == "latest" and not request.ago
        is_committed = request.isolation == "committed" or (request.isolation is None and not is_latest)
        end = reply.high_watermark if is_committed else max(reply.high_watermark, reply.replicated_end)
        is_right = reply.offset == end if is_latest else reply.offset <= end
        may_be_deleted = 0 < reply.log_start_offset == reply.offset  # what was found went while the answer waited
        if request.at == "time" and reply.timestamp >= 0 and not may_be_deleted:
            self.checks["transaction-reads searches"] += 1
            is_right = is_right and bool(log.records(reply.offset, reply.offset + 1, committed=is_committed))
        if not is_right:
            raise InvariantViolated(f"transaction-reads: {process.name} answers {request!r} with {reply!r}")

    def check_chunk(self, who: str, log: TransactionLog, chunk: Buffer, first: int, end: int, isolation: str) -> None:
        """Batches that a reader gets for a range of offsets are the stored ones, or blanks in the right places."""
        if not self._is_watched(log.folder):
            return
        for _, header in iter_batches(chunk):
            (stored,) = log.between(header.base_offset, header.base_offset + 1)
            if stored.header.is_transactional:
                self.checks["transaction-reads batches"] += 1
                is_shown = not stored.header.is_marker and (isolation == "uncommitted" or log.is_shown(stored))
                if not _stands_for(header, stored.header, is_shown=is_shown):
                    what = "its records" if is_shown else "a blank"
                    raise InvariantViolated(
                        f"transaction-reads: {who} {header} of {log.folder}, and not {what} of {stored.header}"
                    )
        for problem in self._compare(who, log, read_values(bytes(chunk), first, end), first, end, isolation):
            raise InvariantViolated(problem)

    def _compare(
        self, who: str, log: TransactionLog, rows: list[tuple[int, bytes]], first: int, end: int, isolation: str
    ) -> Iterator[str]:
        """What is wrong with the records that a reader got for a range of offsets."""
        self.checks["transaction-reads ranges"] += 1
        expected = log.records(first, end, committed=isolation == "committed")
        for offset, value in rows:
            if expected.pop(offset, (None, None))[1] != value:
                yield f"transaction-reads: {who} {value!r} at {offset} of {log.folder}, which is open or aborted"
        topic = self._topic(log.folder)
        for offset, (key, value) in expected.items():
            if topic is not None and topic.settings.compacts and log.may_be_compacted(offset, key):
                self.checks["transaction-reads compacted"] += 1
            else:
                yield f"transaction-reads: {who} {first} to {end - 1} of {log.folder} without {value!r} at {offset}"

    def _check_positions(
        self, process: Process, group: str, known: dict[tuple[str, Place], int], reply: messages.FetchOffsetsReply
    ) -> None:
        pending = {(each.topic, number) for each in reply.pending for number in each.partitions}
        for each in reply.offsets:
            self.checks["transaction-offsets positions"] += 1
            what = f"offset {each.offset} of group {group} at {process.name}"
            if each.metadata in self.transactions:
                self.on_outcome(self.transactions[each.metadata], True, what)
            least = known.get((group, Place(each.topic, each.topic_id, each.partition)), -1)
            if each.offset < least and (each.topic, each.partition) not in pending:
                raise InvariantViolated(f"transaction-offsets: {what} is below {least}, which was committed before")

    # Faults ---

    def on_end(self, process: Process, how: str) -> None:
        """See `Observer`."""
        self.on_fault(process)

    def on_fault(self, process: Process) -> None:
        """Counts the transactions under way that a fault of a node concerns."""
        unended = {
            transaction: None for log in self._logs.values() for run in log.open.values()
            for transaction in self._transactions_of(run)
        }  # fmt: skip
        for transaction in unended:
            state = "open" if transaction.wants_commit is None else "deciding"
            state = {None: state, True: "committing", False: "aborting"}[transaction.is_committed]
            stored = [self._stored[value] for value in transaction.values if value in self._stored]
            roles = {
                "coordinator": [self._folder_of(TRANSACTIONS_TOPIC, transaction.transactional_id)],
                "leader": [log.folder for log, batch in stored if batch.run.marker is None],
                "group": [self._folder_of(GROUPS_TOPIC, each.group) for each in transaction.consumed],
            }
            led = {each.log.folder for each in process.broker.replica_manager if each.leads}
            self.hits.update(f"{role} while {state}" for role, folders in roles.items() if led.intersection(folders))

    def _folder_of(self, internal: str, name: str) -> str:
        topic = self._invariants.metadata.topic_by_name(internal)
        return "" if topic is None else partition_folder(topic.topic_id, partition_of(name, len(topic.partitions)))

    # At rest ---

    def hanging(self) -> list[str]:
        """What is still open in the topics that exist."""
        logs = [log for log in self._logs.values() if self._topic(log.folder) is not None]
        return [f"{run} is open in {log.folder}" for log in logs for run in log.open.values()]

    def check_replicas(self, cluster: SimulatedCluster, place: Place, rng: random.Random) -> None:
        """Each replica would serve the right records if it led, from the first offset and from a few others."""
        log, reads = self.log(place.folder), []
        for machine in cluster.up:
            partition = machine.broker.replica_manager.find(place.topic_id, place.partition)
            if partition is None or machine.disk_logs.of(place.folder).is_damaged_on_purpose:
                continue
            start, end = partition.log.start_offset, partition.high_watermark
            stable = partition.log.last_stable_offset(end)
            if stable < log.stable_range(end, start)[0]:
                raise InvariantViolated(f"transaction-stable: {machine.name} has {place} open from {stable} on")
            sizes = {start: 1 << 20} | {rng.randint(start, end): rng.choice((1, 400)) for _ in range(4)}
            for offset, size in sizes.items() if end > start else ():
                reads.append(machine.name)
                partition.pending_reads += 1
                on_read = partial(self._on_replica_read, reads, machine.name, log, offset)
                partition.log.reader.read(on_read, offset, size, stable, "committed")
        cluster.run_until(lambda: not reads, 5.0, "replicas read")

    def _on_replica_read(self, reads: list[str], node: str, log: TransactionLog, offset: int, event: Any) -> None:
        reads.remove(node)
        if event.error is None:
            self.checks["transaction-reads replicas"] += 1
            self.check_chunk(f"{node} would serve", log, event.chunk, offset, event.next_offset, "committed")
        elif not isinstance(event.error, OffsetOutOfRange):
            raise InvariantViolated(f"transaction-reads: {node} cannot read {log.folder} at {offset}: {event.error}")

    def lost(self) -> Iterator[str]:
        """Committed transactions that lack a record."""
        for transaction in self.transactions.values():
            for value in transaction.values if transaction.is_committed and not transaction.is_exposed else ():
                self.checks["transaction-atomic records"] += 1
                log, batch = self._stored.get(value, (None, None))
                if log is None or not (log.is_shown(batch) or self._topic(log.folder) is None):
                    yield f"transaction-atomic: {transaction} is committed by {transaction.witness}, without {value!r}"

    def misread(self, polls: Iterable[Poll]) -> Iterator[str]:
        """What is wrong with the records that applications were handed."""
        for poll in polls:
            log = self.log(f"topics/{poll.partition}")
            lost_from = self._invariants.committed_log(log.folder).lost_from
            first, end = max(poll.start, log.start), poll.next if lost_from is None else min(poll.next, lost_from)
            if first < end:
                rows = [row for row in poll.records if first <= row[0] < end]
                yield from self._compare(f"{poll.client} was handed", log, rows, first, end, "committed")
            for offset, value in poll.records:
                if value in self._senders:
                    self.on_outcome(self._senders[value], True, f"{poll.client}, who read it at {offset}")

    def misprocessed(self, group: str, place: Place, position: int) -> Iterator[str]:
        """Offsets below a group's position whose results are not committed exactly once, and results beyond it."""
        log, end = self.log(place.folder), self._invariants.committed_log(place.folder).end
        done = [span for each in self.transactions.values() if each.is_committed for span in each.consumed]
        spans = sorted((each.first, each.next) for each in done if (each.group, each.place) == (group, place))
        at = 0
        for first, behind in (*spans, (max(position, 0), 0)):
            self.checks["transaction-offsets results"] += 1
            low, high = sorted((at, first))
            if low < high and (high > end or log.records(max(low, log.start) if first > at else low, high)):
                fault = "no results" if first > at else "results twice" if behind else "results"
                yield f"transaction-offsets: {group} is at {position} of {place}, with {fault} of {low} to {high - 1}"
            at = max(at, behind)


def _stands_for(served: BatchHeader, stored: BatchHeader, *, is_shown: bool) -> bool:
    """Whether a header that a reader gets is right for a stored one that has the bit of transactions."""
    if served.is_transactional or served.is_control or served.leader_epoch != stored.leader_epoch:
        return False
    if served.is_compacted:
        return True
    is_in_place = (served.span, served.run_time) == (stored.span, stored.run_time)
    return is_in_place and (served.crc == stored.crc if is_shown else served.producer_id < 0)


def _read_files(process: Process, copy: DiskLog) -> Iterator[bytes]:
    """The intact batches in a log's files."""
    disk = PackedFiles(process.machine.disk)
    for base in file_names.offsets(disk.list(copy.folder), file_names.LOG):
        path = file_names.path(copy.folder, base, file_names.LOG)
        for item in scan(disk, path, 0, disk.size(path), ScanCursor(base), payloads=True):
            if isinstance(item, tuple):
                yield disk.read(path, item[0], item[1].size)
