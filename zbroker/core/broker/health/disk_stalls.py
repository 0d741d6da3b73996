"""Notices that this node's disk hangs or has no room for the metadata, and has other nodes lead meanwhile.

A volume that stalls, or a network file system whose server is gone, gives no error: requests begin and never end. The
node's heartbeats go on, so it is not taken for dead, and producers would wait for its acknowledgements for ever. The
same happens if there is no room for the node's metadata log: the node then learns of no new topic and no new leader,
even if it is that leader itself. In both cases the node reports itself to the controller, which treats it as down and
chooses other leaders.

======= ============================================== ======= =========================================================
a disk  on                                             next    effect
======= ============================================== ======= =========================================================
answers writes wait, and for `stall_timeout` none ends stalls  this node neither leads the metadata nor stands for
                                                               election, if others vote
answers the metadata log is full for `REFUSED_MS`      stalls  the same
stalls  every second                                   stalls  the controller hears that it is not up: others lead
stalls  a write ends, and the metadata have room       answers the node registers again, and catches up
======= ============================================== ======= =========================================================

None of this needs a write on this node, since the controller and a majority of the voters store the decision. If all
disks stall, nothing can be decided, and everything goes on as before once they answer.
"""

from __future__ import annotations

from collections import defaultdict

from zbroker.core.broker.cluster.controller_channel import ControllerChannel
from zbroker.core.broker.health.flush_timer import FlushTimer
from zbroker.core.broker.interfaces import BrokerSettings, ReportEvent
from zbroker.core.log.storage import DiskEvidence, Lane, Storage, StorageRequest
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.protocol.batch import Buffer
from zbroker.protocol.peer_messages import ControlledShutdown

Kind = tuple[Lane, DiskEvidence]
WATCHED_LANES = ("write", "metadata")
"""Lanes of what a node must be able to write to lead, and to vote."""
TICK_MAX_MS = 500
"""How much of the time between two ticks counts: in a longer pause this node itself did not run."""
REFUSED_MS = 2000
"""How long the metadata log may be without room: retention often makes some."""
REPORT_MS = 1000
"""How often the controller is told."""


class WatchedStorage:
    """A `Storage` that knows for how long writes have been waiting without any that ended.

    Flushes and other writes are told apart: the system takes the latter into its cache while the disk hangs. Neither is
    expected to end while thousands of logs are being opened before it.

    Attributes:
        silence: that time, ms.
        flushes: times the flushes that do end.
    """

    def __init__(self, storage: Storage) -> None:
        self.silence = 0
        self.flushes = FlushTimer()
        self._storage = storage
        self._waiting: defaultdict[Kind, int] = defaultdict(int)
        self._silent: defaultdict[Kind, int] = defaultdict(int)
        self._ticked_at = 0

    def submit(self, request: StorageRequest) -> None:
        """See `Storage`."""
        if request.lane in WATCHED_LANES:
            self._waiting[request.lane, request.disk_evidence] += 1
        self.flushes.on_submit(request)
        self._storage.submit(request)

    def write_now(self, folder: str, base: int, position: int, batch: Buffer) -> bool:
        """See `Storage`."""
        if not self._storage.write_now(folder, base, position, batch):
            return False
        self._silent["write", "writes"] = 0
        return True

    def on_done(self, request: StorageRequest) -> None:
        """A request has ended, well or not."""
        self.flushes.on_done(request)
        if request.lane in WATCHED_LANES:
            kind = request.lane, request.disk_evidence
            self._waiting[kind] -= 1
            if kind[1] != "work":
                self._silent[kind] = 0
                return
            for each in self._silent:
                if each[0] == kind[0]:
                    self._silent[each] = 0

    def on_tick(self, now: int) -> None:
        """About every 100 ms."""
        passed = min(now - self._ticked_at, TICK_MAX_MS)
        self._ticked_at = now
        self.flushes.on_tick(passed)
        for kind, waiting in self._waiting.items():
            counts = waiting > 0 and kind[1] in ("flushes", "writes")
            self._silent[kind] = self._silent[kind] + passed if counts else 0
        self.silence = max(self._silent.values(), default=0)


class DiskStallDetector:
    """What one node does while its disk stalls. See the module.

    Attributes:
        is_stalled: whether it does.
    """

    def __init__(
        self,
        settings: BrokerSettings,
        storage: WatchedStorage,
        quorum: MetadataQuorum,
        controller_channel: ControllerChannel,
        report: ReportEvent,
    ) -> None:
        self.is_stalled = False
        self._settings = settings
        self._storage = storage
        self._quorum = quorum
        self._controller_channel = controller_channel
        self._report = report
        self._next_report = 0
        self._had_room_at = 0
        """When the metadata log last had room."""

    @property
    def seconds(self) -> int:
        """For how long the disk has not answered; 0 where it does."""
        return self._storage.silence // 1000 if self.is_stalled else 0

    def on_tick(self, now: int) -> None:
        """About every 100 ms."""
        self._storage.on_tick(now)
        if not self._quorum.replica.log.full:
            self._had_room_at = now
        hangs = self._storage.silence >= self._settings.stall_timeout
        stalled = hangs or now - self._had_room_at >= REFUSED_MS
        if stalled != self.is_stalled:
            self.is_stalled = stalled
            self._next_report = now
            self._quorum.set_disk_usable(usable=not stalled, now=now)
            if hangs:
                self._report("disk_stalled", seconds=self.seconds)
            elif stalled:
                self._report("metadata_refused", error=str(self._quorum.replica.log.limit_error))
            else:
                self._report("disk_answers")
        if not stalled:
            return
        # Repeated, because this node may never learn whether its incarnation is registered as up.
        if now >= self._next_report and self._quorum.leader != self._settings.node:
            self._next_report = now + REPORT_MS
            leave = ControlledShutdown(incarnation=self._settings.incarnation, stalled=True)
            self._controller_channel.ask(leave, lambda _: None, now, timeout=REPORT_MS)
