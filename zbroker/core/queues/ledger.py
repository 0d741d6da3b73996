"""Holds the state that all parts of one queue's coordinator share: the time, counts, timers, and pending output.

The parts use no clock and do no I/O. They read the time from the ledger, and leave in it what the node is to write,
answer and log. So they need few references to each other, and tests can run them in simulated time.

The coordinator runs on the node's event loop, in *steps* that have to be short. `begin` starts a step with a *budget*
of `SLICE_US` microseconds. Each piece of work subtracts its estimated cost, and loops end when the budget is no longer
positive. So the budget may fall below 0, and the remaining work waits for the next step. The costs are estimates
instead of measurements, so the same input always gives the same steps.

The counts are sums over all partitions of the queue. The code that changes a partition updates them at once, so the
queue's limits on memory can be checked without a search.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from zbroker.core.queues.pace import Pace
from zbroker.core.queues.records import DEAD, encode
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import EncodedRecord
from zbroker.protocol.messages import Reply
from zbroker.shared.queue_settings import QueueSettings

PAGES_BYTES_MAX = 128 << 20
"""The most memory for the pages of one queue. At this limit, no new records are examined until jobs are finished."""
PAGE_BYTES = 550
"""What a page takes in memory besides its entries."""
KEYED_MAX = 100_000
"""The most jobs that hold a key or wait for it. A queue that is ordered by key runs one job of a key at a time."""
SLICE_US = 4000
"""The budget of one step of the coordinator, in estimated microseconds. Remaining work waits for the next step."""
ITEM_US = 2
"""The estimated cost of visiting one item in a loop, such as a timer. It makes sure that a long loop ends its step."""

Requester = Any
"""Identifies the request to answer. Its type is up to the caller."""


class Moment(msgspec.Struct, gc=False):
    """The clocks and conditions at the start of a step. Times are in ms.

    Attributes:
        now: the monotonic time.
        wall: the time since the epoch.
        run_time: a lower bound of how long the cluster has been running.
        stamp: an upper bound of the same.
        serial: the end offset of the log of `__queues`, plus `first_serial`. It tells the leases of a job apart.
        refusal: the reason why nothing can be appended at present, or None.
        first_serial: drawn at random by each new coordinator. Offsets alone would repeat after a node was set back to
            an image of its disk.
        may_copy: the cluster's feature level allows copies of records.
        has_copy_room: the queues of this partition of `__queues` may have more copies.
        copy_allowance: how many bytes of copies may be appended now. The coordinator subtracts what it uses.
    """

    now: int = 0
    wall: int = 0
    run_time: int = 0
    stamp: int = 0
    serial: int = 0
    refusal: ZBrokerError | None = None
    first_serial: int = 0
    may_copy: bool = False
    has_copy_room: bool = False
    copy_allowance: int = 0


class Ledger:
    """The shared state of one queue.

    Attributes:
        budget: the microseconds that are left in this step.
        reached: for each kind of entry in a page, the time up to which entries are due. The kinds are: delayed until a
            run time, delayed until a wall time, and dead. A dead job is due when it is to be discarded.
        timers: for each kind of entry, a heap of times, each with a partition's tag and a page's number.
        pages: the number of pages in all partitions.
        pages_bytes: the size of their entries.
        keyed: the number of jobs that hold or wait for a key.
        errors: the number of stored error messages.
        discards: the number of discard marks.
        copies_bytes: the memory that the copies of records take.
        copied: the topics with copies that are still to be written: by id, the last erasure. The caller clears it.
        requests: how many requests of workers have come. It tells whether a read was sent after a request.
        outcomes: how many jobs have had each outcome, such as `ack`.
        lost_at: the monotonic time at which jobs were last lost with their records.
        dead_error: the error of the job that has died last.
        changed: the partitions that have something to write.
        answers: the replies to send once the records written so far are committed.
        events: names and facts for the node's log.
    """

    def __init__(self, queue_id: str, random: Callable[[], float]) -> None:
        self.queue_id = queue_id
        self.name = ""
        self.settings = QueueSettings()
        self.random = random
        self.moment = Moment()
        self.budget = 0
        self.reached = (0, 0, 0)
        self.timers: list[list[tuple[int, int, int]]] = [[] for _ in range(DEAD + 1)]
        self.pages = 0
        self.pages_bytes = 0
        self.keyed = 0
        self.errors = 0
        self.discards = 0
        self.copies_bytes = 0
        self.copied: dict[str, str] = {}
        self.requests = 0
        self.outcomes: Counter[str] = Counter()
        self.lost_at: int | None = None
        self.pace = Pace()
        self.dead_error = ""
        self.changed: dict[Any, None] = {}
        self.answers: list[tuple[Requester, Reply | ZBrokerError]] = []
        self.events: list[tuple[str, dict[str, Any]]] = []

    def begin(self, moment: Moment) -> None:
        """Begins a step, with a fresh budget."""
        self.moment = moment
        self.budget = SLICE_US
        self.reached = (moment.run_time, moment.wall, moment.run_time - self.settings.keep_dead)

    @property
    def is_full(self) -> bool:
        """Whether the limits on pages or keyed jobs are reached. No cursor may advance then."""
        return self.pages_bytes + self.pages * PAGE_BYTES >= PAGES_BYTES_MAX or self.keyed >= KEYED_MAX

    def record(self, kind: str, place: tuple[str | int, ...], value: msgspec.Struct | None) -> EncodedRecord:
        """Returns a record of this queue for `__queues`."""
        return encode((kind, self.queue_id, *place), value)

    def report(self, event: str, **facts: Any) -> None:
        """Adds an event for the node's log."""
        self.events.append((event, {"queue": self.name, **facts}))
