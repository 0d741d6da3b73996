"""A queue's workers: their leases, the outcomes that they report, and what follows when one falls silent.

Leases go by a clock of their own, which stands still while workers could not be heard or answered.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

from zbroker.errors import InvalidRequest, LimitReached
from zbroker.protocol.batch import EncodedRecord
from zbroker.protocol.messages import Work
from zbroker.queues.ledger import Ledger
from zbroker.queues.reader import Source
from zbroker.queues.records import BY_RUN_TIME, EXPIRED, Lease, WorkerValue

WORKERS_MAX = 10_000
FORMER_KEPT = 1000
"""Of how many workers that are gone the last number is kept, to refuse requests that come late."""
DELAY_MAX = 10**18
STALL_MS = 250
"""The most time between two ticks that counts against leases. A longer pause is the node's own."""
RECEIPT = struct.Struct("<QQQ")
"""A lease's tag, offset and serial."""


class Worker:
    """One worker.

    Attributes:
        number: of its newest request.
        deadline: when its leases run out, by the leases' clock.
        lease: the setting that it goes by, ms. It hears of another one only with an answer.
        leases: by receipt.
        suspect: the receipt of the last suspect that it got.
    """

    __slots__ = ("client_id", "deadline", "is_stored", "lease", "leases", "number", "suspect", "worker_id")

    def __init__(self, worker_id: str) -> None:
        self.worker_id, self.client_id = worker_id, ""
        self.number, self.deadline, self.lease = -1, 0, 0
        self.leases: dict[bytes, Lease] = {}
        self.suspect = b""
        self.is_stored = False

    @property
    def name(self) -> str:
        """For people."""
        return f"{self.client_id} ({self.worker_id})" if self.client_id else self.worker_id


class Workers:
    """See the module.

    Attributes:
        clock: the leases', ms, as of the monotonic time `ticked_at`.
    """

    def __init__(self, ledger: Ledger, sources: dict[int, Source]) -> None:
        """
        Args:
            sources: by tag; changed by the owner.
        """
        self.by_id: dict[str, Worker] = {}
        self.clock = self.ticked_at = 0
        self._ledger, self._sources = ledger, sources
        self._former: dict[str, int] = {}
        self._changed: dict[Worker, None] = {}

    # Requests ---

    def hear(self, request: Work) -> Worker:
        """The worker of a request, with its leases renewed.

        Raises:
            InvalidRequest, LimitReached: nothing has changed.
        """
        worker = self.by_id.get(request.worker_id)
        newest = self._former.get(request.worker_id, -1) if worker is None else worker.number
        if request.number <= newest:
            raise InvalidRequest(
                f"found number {request.number}, expected more than {newest}: it grows with each request of a worker, "
                "and each worker needs a worker_id of its own"
            )
        if worker is None:
            if not request.worker_id:
                raise InvalidRequest("found no worker_id, expected 1 to 64 characters, chosen at random")
            if len(self.by_id) >= WORKERS_MAX:
                raise LimitReached(f"queue {self._ledger.name!r} has {WORKERS_MAX} workers, and takes no more")
            worker = self.by_id[request.worker_id] = Worker(request.worker_id)
        worker.number, worker.client_id = request.number, request.client_id or worker.client_id
        self.renew(worker)
        return worker

    def renew(self, worker: Worker) -> None:
        """A worker's leases begin anew."""
        ledger = self._ledger
        lease = max(worker.lease, ledger.settings.lease)
        worker.deadline = self.clock + min(ledger.moment.now - self.ticked_at, STALL_MS) + lease

    def tell_lease(self, worker: Worker) -> int:
        """The setting `lease`, for an answer. If it is new to the worker, it counts from now on."""
        cannot_store = worker.lease and self._ledger.moment.refusal is not None
        if worker.lease != self._ledger.settings.lease and not cannot_store:
            worker.lease = self._ledger.settings.lease
            self.renew(worker)
            if worker.leases:
                self._changed[worker] = None
        return worker.lease

    def settle(self, worker: Worker, request: Work) -> list[bytes]:
        """Applies a request's outcomes, and releases what it does not name. Returns the receipts that are lost."""
        leases, sources, outcomes = worker.leases, self._sources, self._ledger.outcomes
        before, late, lost = len(leases), [], []
        for receipt in request.ack:
            if (lease := leases.pop(receipt, None)) is None:
                late.append(receipt)
            else:
                sources[lease.tag].finish(lease.offset)
        if len(leases) != before:
            outcomes["ack"] += before - len(leases)
        for outcome, failures in ("retry", request.retry), ("reject", request.reject):
            for failure in failures:
                if (lease := leases.pop(failure.receipt, None)) is None:
                    lost.append(failure.receipt)
                else:
                    self._fail(lease, outcome, failure.delay, failure.error)
        holding = set(request.holding)
        for receipt in [each for each in leases if each not in holding]:
            self._release(leases.pop(receipt))
        lost += [receipt for receipt in request.holding if receipt not in leases]
        lost += [receipt for receipt in late if not self._acknowledge_late(receipt)]
        if len(leases) != before:
            self._changed[worker] = None
        return lost

    def _acknowledge_late(self, receipt: bytes) -> bool:
        """Takes an `ack` for a lease that has ended. Returns whether the job is finished, by now or before."""
        if len(receipt) != RECEIPT.size:
            return False
        tag, offset, serial = RECEIPT.unpack(receipt)
        source = self._sources.get(tag)
        if source is None or source.cursor is None or offset in source.leases:
            return False
        if offset >= source.cursor.offset:
            return False
        if source.entry(offset) is not None:
            if serial < source.cursor.valid_from:
                return False  # another record may have this offset
            source.finish(offset)
            self._ledger.outcomes["ack"] += 1
        return True

    # Leases ---

    def grant(self, worker: Worker, source: Source, lease: Lease) -> bytes:
        """Gives a worker a lease, and returns its receipt."""
        receipt = RECEIPT.pack(lease.tag, lease.offset, lease.serial)
        worker.leases[receipt] = lease
        source.lease(lease, worker)
        if lease.flags and source.is_suspect(lease.flags, lease.attempt - 1):
            worker.suspect = receipt
        self._changed[worker] = None
        return receipt

    def _release(self, lease: Lease) -> None:
        self._ledger.outcomes["release"] += 1
        self._sources[lease.tag].set_aside(lease.offset, lease.flags, lease.attempt - 1, 0, lease.key)

    def _fail(self, lease: Lease, outcome: str, delay: int | None, error: str) -> None:
        ledger, source = self._ledger, self._sources[lease.tag]
        settings, stamp = ledger.settings, ledger.moment.stamp
        ledger.outcomes[outcome] += 1
        if outcome == "reject" or lease.attempt >= settings.attempts:
            source.bury(lease.offset, lease.attempt, lease.key, error, stamp)
            return
        if delay is None:
            delay = min(settings.backoff << (lease.attempt - 1), settings.backoff_max)
            delay -= int(delay * ledger.random() / 5)
        flags = EXPIRED if outcome == "expired" else BY_RUN_TIME
        source.set_aside(lease.offset, flags, lease.attempt, stamp + min(delay, DELAY_MAX) if delay else 0, lease.key)

    def drop_leases(self, source: Source, first: int) -> None:
        """Ends a partition's leases from an offset on, and their jobs with them."""
        for offset, (lease, worker) in list(source.leases.items()):
            if offset >= first:
                del worker.leases[RECEIPT.pack(lease.tag, offset, lease.serial)]
                self._changed[worker] = None
                source.finish(offset)

    # Workers that go ---

    def remove(self, worker: Worker, why: str) -> None:
        """A worker is gone, and the attempts that it has are failed."""
        if worker.leases:
            self._ledger.report("queue_worker_out", client=worker.name, reason=why, jobs=len(worker.leases))
        for lease in worker.leases.values():
            self._fail(lease, "expired", 0, f"worker {worker.name} {why}")
        worker.leases = {}
        del self.by_id[worker.worker_id]
        self._former[worker.worker_id] = worker.number
        if len(self._former) > FORMER_KEPT:
            del self._former[next(iter(self._former))]
        if worker.is_stored:
            self._changed[worker] = None
        self._ledger.budget -= 10

    def on_tick(self, *, is_stalled: bool) -> list[Worker]:
        """Moves the leases' clock, unless answers are held up. Returns the workers whose leases have run out."""
        now = self._ledger.moment.now
        clock = self.clock = self.clock + (0 if is_stalled else min(now - self.ticked_at, STALL_MS))
        self.ticked_at = now
        return [worker for worker in self.by_id.values() if worker.deadline < clock]

    # Storing ---

    def load(self, stored: dict[str, WorkerValue]) -> Iterator[None]:
        """Takes over what is stored, in steps, without the leases that contradict the rest."""
        for worker_id, value in stored.items():
            worker = self.by_id[worker_id] = Worker(worker_id)
            worker.number, worker.client_id, worker.is_stored = value.number, value.client_id, True
            worker.lease = value.lease
            for lease in value.leases:
                source = self._sources.get(lease.tag)
                if source is None or not source.can_lease(lease):
                    continue
                if source.is_leased(lease.key):
                    self._release(lease)
                else:
                    self.grant(worker, source, lease)
            if len(worker.leases) == len(value.leases):
                self._changed.pop(worker, None)
            else:
                self._changed[worker] = None
            self._ledger.budget -= 5 + 4 * len(value.leases)
            yield

    def write(self, records: list[EncodedRecord]) -> None:
        """Adds the records of the workers that have changed, in the order in which they first did."""
        for worker in self._changed:
            value = None
            if self.by_id.get(worker.worker_id) is worker:
                value = WorkerValue(worker.number, list(worker.leases.values()), worker.client_id, worker.lease)
            worker.is_stored = True
            records.append(self._ledger.record("worker", (worker.worker_id,), value))
        self._changed.clear()
