"""A whole cluster in one thread: production brokers in simulated time, over simulated disks and a simulated network.

A machine has a disk and a clock, and stays; processes come and go on it. The broker is the class `Broker` as it is
shipped, and this module simulates what surrounds it in a node: storage, sockets and time. Your test decides what goes
wrong. An `Observer` sees every step, and may check it.

========= ============================== ========= ===================================================================
a process on                             next      effect
========= ============================== ========= ===================================================================
absent    start                          running   a new broker on the machine's disk, in the next incarnation
running   kill                           absent    requests under way are lost; what was written stays
running   power loss                     absent    writes that were not flushed may be lost, torn or incomplete
running   freeze                         frozen    messages, timers and completions wait
frozen    thaw                           running   all that waited happens at once
running   stop                           running   the broker finishes its work, then stops in order
running   the broker has stopped         absent
running   the broker has failed          absent    its error is kept on the machine
========= ============================== ========= ===================================================================
"""

from __future__ import annotations

import os
import random
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any, Literal, NamedTuple, Protocol

from zbroker.base.units import Address, parse_address
from zbroker.core.broker.broker import Broker
from zbroker.core.broker.interfaces import BrokerSettings, PeerLane, RequestContext
from zbroker.core.log.erasing.rewriting import RemoveTails
from zbroker.core.log.flushed_ends import SaveFlushedEnds
from zbroker.core.log.journal.requests import JournalRequest, RemoveJournal, WriteFrame
from zbroker.core.log.packs.packer import PackTools
from zbroker.core.log.skipped_damage import SkipDamage
from zbroker.core.log.storage import Completion, StorageRequest
from zbroker.core.log.write_requests import Truncate, TruncateFully, Write
from zbroker.errors import ZBrokerError
from zbroker.node.peers.peer_address import PeerAddress
from zbroker.protocol import frames as wire
from zbroker.protocol.batch import Buffer
from zbroker.protocol.messages import ClusterChange, Push, Reply
from zbroker.testing.simulator.disk import (
    PowerLost,
    SimulatedDisk,
    SimulatedFolder,
    SimulatedStorage,
)
from zbroker.testing.simulator.disk_logs import DiskLog, DiskLogs, StoredBatch
from zbroker.testing.simulator.network import Network
from zbroker.testing.simulator.timeline import MS, SECOND, Timeline, Trace

TICK_US = 100 * MS
RECONNECT_US = 100 * MS
CONDITION_CHECK_US = 5 * MS
"""Simulated time between two looks at a condition in `SimulatedCluster.run_until`."""
TURNS_MAX = 100
"""Most calls that a broker may ask for within one millisecond. One that asks for more would keep a real node busy."""
WALL_START_MS = 1_790_000_000_000
BASE_PORT = 5550
CLUSTER_KEY, USER_KEY = "cluster".ljust(40, "0"), "user".ljust(40, "0")
"""Public keys. The simulated network says who has sent a message, and encrypts nothing."""
DISK_STARTS = 1_000_000
"""Most starts on one disk, so that no two disks share an incarnation."""
WRITES_NOW = 0.7
"""How likely a lone batch is written at once."""


class SteadyRandom(random.Random):
    """Chance that always decides the same."""

    def random(self) -> float:
        """One half."""
        return 0.5


class Observer:
    """Is called for everything that happens. Override the methods that you need; they do nothing by themselves."""

    def on_start(self, process: Process) -> None:
        """A process starts; its broker has not been called yet."""

    def on_end(self, process: Process, how: str) -> None:
        """A process has ended."""

    def on_power_loss(self, machine: Machine) -> None:
        """A machine is off; writes that were not flushed may be lost."""

    def on_broker_call(self, process: Process) -> None:
        """A call of a broker has returned."""

    def on_disk_request(self, process: Process, request: StorageRequest) -> None:
        """A request is about to run on a disk."""

    def on_write(self, process: Process, copy: DiskLog, added: list[StoredBatch], cut: int) -> None:
        """A request has run on a disk.

        Args:
            copy: the log that it concerned, as it is on the disk now.
            added: batches that it wrote.
            cut: the offset to which it truncated the log, -1 where it did not.
        """

    def on_peer_message(self, process: Process, node: str, lane: str, frames: Sequence[Buffer]) -> None:
        """A broker sends to another node."""

    def on_request(self, process: Process, route: bytes, head: bytes) -> None:
        """A client's request arrives at a broker."""

    def on_reply(self, process: Process, to: RequestContext, message: Reply, body: Buffer | None) -> None:
        """A broker answers a client."""

    def on_push(self, process: Process, subject: bytes, head: Push, batch: Buffer | None) -> None:
        """A broker pushes a batch, or a beacon, to its subscribers."""


class ClusterClient(Protocol):
    """A client outside of the nodes."""

    name: str
    key: str

    def receive(self, node: str, lane: str, content: Any) -> None:
        """A reply or a push arrives."""

    def connection_lost(self, node: str) -> None:
        """The node's process has ended, and its machine closed the connection."""

    def connection_made(self, node: str) -> None:
        """The node has a new process: subscriptions have to be sent again."""


class DataFolderCopy(NamedTuple):
    """A copy of a node's data folder: its files, and the batches in its logs."""

    disk_id: str
    files: SimulatedFolder
    logs: dict[str, DiskLog]
    clean: int


class Machine:
    """One computer: its disk and its clock stay, its process comes and goes.

    Attributes:
        powered: a machine without power does not even refuse connections.
        wall_offset: milliseconds by which its wall clock is ahead.
        wall_drift: how fast that grows, 0.01 for 1 percent.
        clock_rate: how fast its monotonic clock runs; see `set_clock_rate`.
        disk_slowness: how many times slower than usual its disk is.
        encoder_delay: microseconds that each slice of a segment takes to encode as packs.
        stalled_at: when its disk stopped answering, None while it answers. `answers_since`: when it last began to.
        restored_after_start: the last start before its folder was restored from a copy, -1 where it was not.
        has_lost_flushes: its power has gone while its disk confirmed flushes that it had not done.
        error: why its last process failed, None where it did not.
        node: its node's name. It differs from the machine's where two machines run under one node's name.
    """

    def __init__(self, cluster: SimulatedCluster, name: str, number: int, node: str | None = None) -> None:
        self.cluster = cluster
        self.name = name
        self.node = node or name
        self.number = number
        self.host = f"10.0.0.{number + 1}"
        self.powered = True
        self.wall_offset = 0
        self.wall_drift = 0.0
        self.clock_rate = 1.0
        self._clock_rates = [(0, 1.0)]
        self.disk_slowness = 1.0
        self.encoder_delay = 0
        self.stalled_at: int | None = None
        self.answers_since = 0
        self.process: Process | None = None
        self.error: ZBrokerError | None = None
        self.clean_shutdown_token = 0
        self.starts = 0
        self.disks = 0
        self.restored_after_start = -1
        self.has_lost_flushes = False
        self.disk: SimulatedDisk
        self.disk_logs: DiskLogs
        self.disk_id = ""
        self.replace_disk()

    def replace_disk(self) -> None:
        """Gives the machine a new, empty disk."""
        assert self.process is None, "a disk is not taken out of a running machine"
        cluster = self.cluster
        self.disk = SimulatedDisk(random.Random(f"{cluster.seed} {self.name} disk {self.disks}"))
        self.disk_logs = DiskLogs(self.disk)
        self.disk_id = cluster.new_id()
        self.starts = (self.number + self.disks * 100) * DISK_STARTS
        self.disks += 1
        self.restored_after_start = -1
        self.clean_shutdown_token = 0
        self.error = None

    def copy_folder(self) -> DataFolderCopy:
        """Copies the data folder as it is now, whether the node runs or not."""
        return DataFolderCopy(
            self.disk_id,
            self.disk.copy(),
            deepcopy(self.disk_logs.by_folder),
            self.clean_shutdown_token,
        )

    def restore_folder(self, copied: DataFolderCopy) -> None:
        """Puts an earlier copy of this node's data folder in its place."""
        assert self.process is None, "a folder is not exchanged under a running node"
        assert copied.disk_id == self.disk_id, "it is a copy of another disk"
        self.disk.restore(copied.files)
        self.disk_logs.by_folder = deepcopy(copied.logs)
        for copy in self.disk_logs.by_folder.values():
            copy.is_exact = False
            copy.is_suspect = True  # what was written while it was copied may be there in part
        self.clean_shutdown_token = copied.clean
        self.restored_after_start = self.starts

    @property
    def is_up(self) -> bool:
        """Whether it has a process, frozen or not."""
        return self.process is not None

    @property
    def broker(self) -> Broker:
        """The broker of its process."""
        assert self.process is not None, f"{self.name} is down"
        return self.process.broker

    def start(self) -> None:
        """Starts a new process."""
        assert self.process is None
        self.powered = True
        self.disk.is_off = False
        self.starts += 1
        clean, self.clean_shutdown_token = self.clean_shutdown_token, 0
        self.error = None
        self.process = Process(self, clean=clean)
        self.process.begin()

    def kill(self, why: str = "killed") -> None:
        """Ends the process at once, like SIGKILL. The machine goes on, and refuses connections."""
        if self.process is not None:
            self.process.end(why)
            self.disk.restart()

    def lose_power(self) -> None:
        """Switches the machine off: connects get no answer, and writes that were not flushed may be lost."""
        if self.process is not None:
            self.process.end("power lost")
        self.powered = False
        if self.disk.lies:
            self.has_lost_flushes = True
            self.disk_logs.lose_flushed_writes()
        self.cluster.observer.on_power_loss(self)
        self.disk.lose_power()
        self.disk_logs.lose_power()

    def stop(self) -> None:
        """Asks the process to stop in order, like SIGTERM."""
        if self.process is not None:
            self.process.call("stop", self.process.stop)

    def freeze(self) -> None:
        """Stops the process where it is, like SIGSTOP. Its connections stay open."""
        if self.process is not None and not self.process.frozen:
            self.process.frozen = True
            self.cluster.trace.note(self.name, "frozen")

    def thaw(self) -> None:
        """Lets the process go on, like SIGCONT. All that waited for it happens now."""
        if self.process is not None and self.process.frozen:
            self.cluster.trace.note(self.name, "thawed")
            self.process.thaw()

    def stall_disk(self) -> None:
        """Makes the disk hang: requests neither succeed nor fail."""
        if self.stalled_at is None:
            self.stalled_at = self.cluster.timeline.now
            self.cluster.trace.note(self.name, "its disk stalls")

    def release_disk(self) -> None:
        """Lets the disk go on with the requests that waited."""
        if self.stalled_at is not None:
            self.stalled_at, self.answers_since = None, self.cluster.timeline.now
            self.cluster.trace.note(self.name, "its disk answers")
            if self.process is not None:
                self.process.storage.reschedule()

    def set_clock_rate(self, rate: float) -> None:
        """Makes its monotonic clock run this many times as fast as simulated time."""
        if self.process is not None:
            self.process.fix_clock()
        if rate != self.clock_rate:
            self._clock_rates.append((self.cluster.timeline.now, rate))
        self.clock_rate = rate

    def elapsed(self, since: int) -> float:
        """Microseconds by its monotonic clock since a moment of simulated time."""
        found, until = 0.0, self.cluster.timeline.now
        for begun, pace in reversed(self._clock_rates):
            found += (until - max(begun, since)) * pace
            if begun <= since:
                break
            until = begun
        return found

    def wall_clock(self) -> int:
        """Its wall clock, milliseconds since the epoch."""
        now = self.cluster.timeline.now // MS
        return WALL_START_MS + self.wall_offset + int(now * (1.0 + self.wall_drift))


class DelayedStorage(SimulatedStorage):
    """A simulated storage whose steps take simulated time."""

    def __init__(self, process: Process, rng: random.Random) -> None:
        self._process = process
        self._latency = rng
        order = None if process.cluster.steady else rng
        super().__init__(process.machine.disk, order, process.completed, process.observed)

    def submit(self, request: StorageRequest) -> None:
        """Takes a request. It runs after a while, and the broker hears of it after another."""
        super().submit(request)
        self._schedule(2)

    def write_now(self, folder: str, base: int, position: int, batch: Buffer) -> bool:
        """Mostly writes at once while the disk is quick. Raises `PowerLost` as `step` does."""
        machine = self._process.machine
        if machine.cluster.steady or machine.stalled_at is not None or machine.disk_slowness > 1:
            return False
        if self._latency.random() >= WRITES_NOW:
            return False
        write = Write(
            owner=folder, lane="write", base=base, position=position, buffers=[batch],
            create=False, flushed=-1, epochs=None, flush=[], flush_folder=False,
        )  # fmt: skip
        try:
            write.run_inline(self.disk)
        except OSError:
            return False
        self._process.observed(Completion(write))
        return True

    def reschedule(self) -> None:
        """Gives waiting requests new times, since the disk's speed has changed."""
        self._schedule(self.steps_left)

    def _execute(self, request: StorageRequest) -> Completion:
        self._process.cluster.observer.on_disk_request(self._process, request)
        return super()._execute(request)

    def _schedule(self, steps: int) -> None:
        for _ in range(steps):
            slow = 20 * self._latency.random() ** 8  # now and then a disk takes long
            delay = int((30 + 300 * self._latency.random() + MS * slow) * self._process.machine.disk_slowness)
            self._process.later(delay, "disk", self._step)

    def _step(self) -> None:
        process = self._process
        if process.machine.stalled_at is not None:
            return  # `reschedule` makes up for it
        try:
            self.step()
        except PowerLost:
            process.on_interrupted_request(self.running)


class Process:
    """A node's process: a broker, and the `Transport` and `PeerTransport` that it is given."""

    def __init__(self, machine: Machine, *, clean: int) -> None:
        cluster = machine.cluster
        self.machine = machine
        self.cluster = cluster
        self.name = machine.name
        self.incarnation = machine.starts
        self.alive = True
        self.frozen = False
        self.power_at_crash = True
        self.subscribers: dict[str, dict[bytes, None]] = {}
        self.connected: dict[str, Process | Literal["gone"] | None] = {}
        self._peer_addresses = {
            name: PeerAddress(Address(other.host, BASE_PORT)) for name, other in cluster.machines.items()
        }
        """Where this node expects the others."""
        self._backlog: deque[tuple[str, Callable[[], None]]] = deque()
        self._requests: list[tuple[str, bytes, Sequence[Buffer]]] = []
        self.began = cluster.timeline.now
        self._clock = cluster.rng.randrange(1_000_000_000) + cluster.timeline.now
        self._clock_at = cluster.timeline.now
        self._due = -1
        self._turns = (0, 0)
        self.storage = DelayedStorage(self, cluster.new_random(f"{self.name} {self.incarnation}"))
        rng = random.Random(f"{cluster.seed} {self.name} {self.incarnation} broker")
        settings = BrokerSettings(
            node=machine.node, cluster_name="simulated", disk_id=machine.disk_id,
            incarnation=self.incarnation, clean_shutdown_token=clean, host=machine.host, port=BASE_PORT,
            peers=tuple(name for name in cluster.names if name != machine.node),
            voters=cluster.voters, file={f"nodes.{name}": name for name in cluster.names},
            **cluster.settings,
        )  # fmt: skip
        self.broker = Broker(
            settings, storage=self.storage, transport=self, peer_transport=self, random=rng.random,
            clock=lambda: self.clock, new_id=cluster.new_id, report=self.report,
            carried_bytes=lambda: cluster.network.carried_bytes(machine.name), pack_tools=cluster.pack_tools,
        )  # fmt: skip

    # Life ---

    @property
    def now(self) -> int:
        """The process's monotonic clock, milliseconds."""
        return self.clock // MS

    @property
    def clock(self) -> int:
        """The same in microseconds."""
        passed = self.cluster.timeline.now - self._clock_at
        if self.machine.clock_rate != 1.0:
            passed = int(passed * self.machine.clock_rate)
        return self._clock + passed

    def fix_clock(self) -> None:
        """Keeps what the clock shows, since its rate is about to change."""
        self._clock += int((self.cluster.timeline.now - self._clock_at) * self.machine.clock_rate)
        self._clock_at = self.cluster.timeline.now

    def begin(self) -> None:
        """The broker's first call."""
        self.cluster.trace.note(self.name, f"starts, incarnation {self.incarnation}")
        self.cluster.observer.on_start(self)
        self.cluster.network.join(self.name)
        if self.name in self.cluster.machines:
            for client in self.cluster.clients.values():
                client.connection_made(self.name)
        self.call("start", lambda: self.broker.start(self.now, self.machine.wall_clock()))
        self.later(self.cluster.rng.randrange(TICK_US), "tick", self._tick)
        self.later(self.cluster.rng.randrange(5 * MS), "connect", self._connect)

    def end(self, how: str) -> None:
        """Ends the process."""
        self.alive = False
        self.machine.process = None
        self.storage.discard()
        self._backlog.clear()
        self.cluster.trace.note(self.name, f"ends: {how}")
        self.cluster.network.leave(self.name)
        self.cluster.observer.on_end(self, how)
        self.cluster.process_ended(self, refuses=how != "power lost")

    def on_interrupted_request(self, request: StorageRequest | None) -> None:
        """The machine lost its power, or the process was killed, in the middle of a disk request."""
        copies, machine = self.machine.disk_logs, self.machine
        if isinstance(request, Truncate | TruncateFully | SkipDamage):
            copies.of(request.owner).is_suspect = True  # it may have changed the log's end all the same
        if self.power_at_crash:
            machine.lose_power()
        else:
            machine.kill("killed in the middle of a request")
            for copy in copies.by_folder.values():
                copy.is_exact = False

    def thaw(self) -> None:
        """Makes the calls that waited."""
        self.frozen = False
        while self._backlog and self.alive and not self.frozen:
            what, action = self._backlog.popleft()
            self.call(what, action)

    def stop(self) -> None:
        """SIGTERM."""
        self.broker.stop()

    # What happens to it ---

    def later(self, delay: int, what: str, action: Callable[[], None]) -> None:
        """Makes a call after so many microseconds, if the process still lives."""
        self.cluster.timeline.after(delay, lambda: self.call(what, action))

    def call(self, what: str, action: Callable[[], None]) -> None:
        """Makes a call now, or once the process is thawed."""
        if not self.alive:
            return
        if self.frozen:
            self._backlog.append((what, action))
            return
        try:
            action()
        except PowerLost:  # in `write_now`
            self.on_interrupted_request(None)
        if self.alive:
            self._after_call()

    def _after_call(self) -> None:
        broker, machine = self.broker, self.machine
        self.cluster.observer.on_broker_call(self)
        if broker.state == "failed":
            machine.error = broker.error
            self.end(f"failed: {broker.error}")
        elif broker.state == "stopped":
            machine.clean_shutdown_token = broker.clean_shutdown_token
            self.end("stopped in order")
        else:
            due = broker.due
            if due is not None and due != self._due:
                self._due = due
                delay = max(0, due - self.now) * MS
                if delay < TICK_US:
                    self.later(delay, "due", self._on_due)

    def _on_due(self) -> None:
        due = self.broker.due
        if due is not None and due <= self.now:
            self._due = -1
            self._turns = (self.now, self._turns[1] + 1 if self._turns[0] == self.now else 0)
            assert self._turns[1] < TURNS_MAX, f"{self.name} wants to be called again and again"
            self.broker.on_tick(self.now, self.machine.wall_clock())

    def _tick(self) -> None:
        self.later(TICK_US + self.cluster.rng.randrange(2 * MS), "tick", self._tick)
        self.broker.on_tick(self.now, self.machine.wall_clock())

    def receive(self, sender: str, lane: str, content: Any) -> None:
        """A message arrives."""
        if lane == "request":
            route, frames = content
            self._requests.append((sender, route, frames))
            if not self.cluster.busy:
                self._take_requests()
            elif len(self._requests) == 1:
                self.later(self.cluster.rng.randrange(self.cluster.busy), "turn", self._take_requests)
        elif lane == "subscribe":
            subject, wanted = content
            subjects = self.subscribers.setdefault(sender, {})
            if wanted:
                subjects[subject] = None
                self.broker.on_subscribe(subject)
            else:
                subjects.pop(subject, None)
        else:
            self.broker.on_peer_message([bytes(frame) for frame in content], self.now, self.machine.wall_clock())

    def _take_requests(self) -> None:
        arrived, self._requests = self._requests, []

        def requests() -> Iterator[tuple[bytes, list[bytes], str]]:
            for sender, route, frames in arrived:
                key = self.cluster.clients[sender].key
                if key and not self.broker.authorizer.knows(key):
                    continue  # the node has not read of this user yet, so there is no connection
                copied = [bytes(frame) for frame in frames]
                self.cluster.observer.on_request(self, route, copied[0])
                yield route, copied, key

        self.broker.requests.on_turn(requests(), self.now, self.machine.wall_clock())

    def completed(self, completion: Completion) -> None:
        """Tells the broker that a disk request is done."""
        if self.machine.encoder_delay and completion.request.lane == "pack":
            self.later(self.machine.encoder_delay, "encoded", lambda: self.broker.on_event(completion, self.now))
        else:
            self.broker.on_event(completion, self.now)

    def observed(self, completion: Completion) -> None:
        """A disk request has run; the broker does not know yet."""
        if isinstance(completion.request, WriteFrame | RemoveJournal) and completion.error is None:
            self.machine.disk_logs.on_journaled(completion.request.writes)
        if isinstance(completion.request, SaveFlushedEnds | RemoveTails | JournalRequest):
            return  # it belongs to no log
        copy, added, cut = self.machine.disk_logs.on_completion(completion)
        self.cluster.observer.on_write(self, copy, added, cut)

    # Links to other nodes ---

    def _connect(self) -> None:
        """Tries all links, as sockets do that reconnect."""
        self.later(RECONNECT_US, "connect", self._connect)
        for name in self.cluster.names:
            if name != self.machine.node:
                self.try_connect(name)

    def try_connect(self, name: str) -> None:
        """Tries to connect to another node, which accepts, refuses, or does not answer."""
        network, other = (
            self.cluster.network,
            self.cluster.machine_at(self._peer_addresses[name].current),
        )
        if not (network.is_open(self.name, other.name) and network.is_open(other.name, self.name)):
            return
        if not other.powered:
            return
        known = self.connected.get(name)
        if other.process is None:
            if known != "gone":
                self.connected[name] = "gone"
                self.broker.on_link(name, "gone", self.now)
        elif known is not other.process:
            self.connected[name] = other.process
            self.broker.on_link(name, "up", self.now)

    def send(self, node: str, lane: PeerLane, frames: Sequence[Buffer]) -> None:
        """`PeerTransport.send`."""
        self.cluster.observer.on_peer_message(self, node, lane, frames)
        peer = self._peer_addresses.get(node)
        address = parse_address(node.partition("@")[2]) if peer is None else peer.current
        receiver = self.cluster.machine_at(address).name
        self.cluster.network.send(self.name, receiver, lane, frames, sum(map(len, frames)))

    def connect(self, node: str, host: str, port: int) -> None:
        """`PeerTransport.connect`: simulated nodes are reached by their names."""

    def try_address(self, node: str, host: str, port: int, now: int) -> None:
        """`PeerTransport.try_address`."""
        self._peer_addresses[node].choose(Address(host, port), now)

    def disconnect(self, node: str) -> None:
        """`PeerTransport.disconnect`."""

    def connection_problem(self, node: str) -> str:
        """`PeerTransport.connection_problem`."""
        return f"{self.cluster.machines[node].host}:{BASE_PORT}"

    # Clients ---

    def reply(self, to: RequestContext, message: Reply, body: Buffer | None = None) -> None:
        """`Transport.reply`."""
        self.cluster.observer.on_reply(self, to, message, body)
        client = to.client.decode().partition("#")[0]
        content = (to.client, wire.encode(message), None if body is None else bytes(body))
        self.cluster.network.send(self.name, client, "reply", content, len(body or b"") + 100)

    def publish(self, subject: bytes, head: Push | ClusterChange, batch: Buffer | None = None) -> None:
        """`Transport.publish`: to the subscribers, but for what `push_loss` takes away."""
        if isinstance(head, Push):
            self.cluster.observer.on_push(self, subject, head, batch)
        encoded = wire.encode(head)
        content = (subject, encoded, None if batch is None else bytes(batch))
        for client, subjects in self.subscribers.items():
            if any(subject.startswith(wanted) and self._grants(client, wanted) for wanted in subjects):
                if self.cluster.rng.random() < self.cluster.push_loss:
                    continue
                self.cluster.network.send(self.name, client, "push", content, len(batch or b"") + 100)

    def _grants(self, client: str, subject: bytes) -> bool:
        key = self.cluster.clients[client].key
        return not key or self.broker.authorizer.allows_subscription(key, subject, self.now)

    def send_acknowledgements(self) -> None:
        """`Transport.send_acknowledgements`: none is held."""

    def has_subscribers(self, subject: bytes) -> bool:
        """`Transport.has_subscribers`."""
        return any(subject.startswith(wanted) for subjects in self.subscribers.values() for wanted in subjects)

    def unread_bytes(self, client: bytes | None) -> int:  # noqa: ARG002
        """`Transport.unread_bytes`: clients read everything at once."""
        return 0

    def client_count(self) -> int:
        """`Transport.client_count`."""
        return len(self.cluster.clients)

    def client_addresses(self) -> dict[bytes, str]:
        """`Transport.client_addresses`: simulated clients have none."""
        return {}

    def report(self, event: str, /, **facts: Any) -> None:
        """Writes an event into the trace."""
        text = " ".join(f"{name}={value}" for name, value in facts.items())
        self.cluster.trace.note(self.name, f"reports {event} {text}")


class SimulatedCluster:
    """A cluster with simulated machines, network and time.

    Attributes:
        seed: the seed of all random choices.
        steady: if True, all messages and disk requests take a constant time, and nothing is lost at random. The trace
            then changes only if the brokers' behaviour changes, and is easy to read.
        push_loss: the probability that a subscriber misses a pushed message.
        busy: the maximum delay before a node handles its waiting requests, in microseconds. This simulates a busy node.
        pack_tools: what the nodes that start from now on pack their segments with.
        trace: the log of simulated events.
        observer: an object that is notified of every step.
    """

    def __init__(
        self,
        seed: int = 0,
        nodes: int = 3,
        *,
        voters: Sequence[str] | None = None,
        observer: Observer | None = None,
        keep: int | None = 400,
        steady: bool = False,
        keys: bool | None = None,
        **settings: Any,
    ) -> None:
        """Creates the machines without starting their nodes.

        Args:
            nodes: the number of machines. They are named `n1`, `n2` and so on.
            voters: the names of the voters. Defaults to the first three nodes.
            observer: an object that is notified of every step.
            keep: how many of the trace's last lines to keep. None keeps all lines.
            keys: whether brokers check rights. Defaults to True if `ZBROKER_TEST_KEY` is set.
            **settings: fields of `BrokerSettings`, for every node.
        """
        self.seed = seed
        self.steady = steady
        self.rng = self.new_random("cluster")
        self.timeline = Timeline()
        self.trace = Trace(self.timeline, keep)
        self.network = Network(self.timeline, self.new_random("network"), self._deliver)
        self.observer = observer if observer is not None else Observer()
        self.push_loss = 0.0
        self.busy = 0
        self.pack_tools = PackTools(swap_delay_ms=0)
        self.names = [f"n{number + 1}" for number in range(nodes)]
        self.voters = tuple(voters if voters is not None else self.names[:3])
        self.keys = bool(os.environ.get("ZBROKER_TEST_KEY")) if keys is None else keys
        self.client_key = CLUSTER_KEY if self.keys else ""
        """The public key of new clients; see `SimulatedAdmin.limit_clients`."""
        self.settings: Mapping[str, Any] = {"cluster_keys": (CLUSTER_KEY,) * self.keys, **settings}
        self.clients: dict[str, ClusterClient] = {}
        self._ids = random.Random(f"{seed} ids")
        self.machines = {name: Machine(self, name, number) for number, name in enumerate(self.names)}
        self.duplicate_nodes: dict[str, Machine] = {}
        """The machines that `start_duplicate_node` has created, by machine name. Each reuses another node's name."""
        self.network.down.update(self.names)

    # Time ---

    @property
    def now(self) -> float:
        """Seconds since the simulation began."""
        return self.timeline.now / SECOND

    def run(self, seconds: float) -> None:
        """Advances simulated time."""
        self.timeline.run(self.timeline.now + int(seconds * SECOND))

    def run_until(self, condition: Callable[[], object], seconds: float, what: str = "") -> None:
        """Advances simulated time until a condition is true.

        Raises:
            AssertionError: the condition was not true within `seconds` of simulated time.
        """
        until = self.timeline.now + int(seconds * SECOND)
        look_at = 0
        while True:
            if self.timeline.now >= look_at:
                look_at = self.timeline.now + CONDITION_CHECK_US
                if condition():
                    return
            if not self.timeline.step(until):
                assert condition(), f"not within {seconds} simulated seconds: {what or condition}"
                return

    # Nodes ---

    @property
    def up(self) -> list[Machine]:
        """The machines whose process is alive, including frozen processes."""
        return [machine for machine in self.machines.values() if machine.is_up]

    @property
    def serving(self) -> list[Machine]:
        """The machines whose brokers are ready for clients."""
        return [machine for machine in self.up if machine.broker.state == "serving"]

    def start(self, *names: str) -> None:
        """Starts the given nodes if they are down. Without arguments, starts all nodes that are down."""
        for name in names or self.names:
            if not self.machines[name].is_up:
                self.machines[name].start()

    @property
    def duplicate_nodes_up(self) -> list[Machine]:
        """The running nodes that `start_duplicate_node` has started."""
        return [twin for twin in self.duplicate_nodes.values() if twin.is_up]

    def start_duplicate_node(self, node: str) -> Machine:
        """Starts a second node with the same name, on a new machine with an empty disk and its own address."""
        number = len(self.names) + len(self.duplicate_nodes)
        twin = self.duplicate_nodes[f"{node}-{number}"] = Machine(self, f"{node}-{number}", number, node)
        twin.start()
        return twin

    def machine_at(self, address: Address) -> Machine:
        """Returns the machine with the given address."""
        every = (*self.machines.values(), *self.duplicate_nodes.values())
        return next(machine for machine in every if machine.host == address.host)

    def form(self, seconds: float = 30.0) -> None:
        """Starts all nodes, and waits until they are ready."""
        self.start()
        self.run_until(lambda: len(self.serving) == len(self.names), seconds, "every node serves")

    def new_random(self, purpose: str) -> random.Random:
        """Returns a random generator for delays and losses."""
        return SteadyRandom() if self.steady else random.Random(f"{self.seed} {purpose}")

    def new_id(self) -> str:
        """Returns a new identifier."""
        return f"{self._ids.getrandbits(128):032x}"

    def process_ended(self, process: Process, *, refuses: bool) -> None:
        """Notifies connected nodes and clients that a process has ended.

        No notification is sent if the process's machine or the network link is down.
        """
        if not refuses:
            return
        node = process.machine.node
        for machine in self.up:
            other = machine.process
            if other is not None and machine.node != node:
                delay = self.rng.randrange(MS, 20 * MS)
                other.later(delay, "connect", lambda other=other: other.try_connect(node))  # type: ignore[misc]
        if process.name in self.duplicate_nodes:
            return
        for name, client in self.clients.items():
            if self.network.is_open(process.name, name):
                delay = self.rng.randrange(MS, 20 * MS)
                self.timeline.after(
                    delay,
                    lambda client=client: client.connection_lost(process.name),  # type: ignore[misc]
                )

    # Faults that concern several ---

    def isolate(self, *names: str) -> None:
        """Disconnects the given nodes and clients from all others."""
        ends = [*self.names, *self.clients]
        for inside in names:
            for outside in ends:
                if outside not in names:
                    self.network.cut(inside, outside)
                    self.network.cut(outside, inside)

    def heal(self) -> None:
        """Ends all simulated faults.

        Repairs the network, the disks and the clocks. Resumes frozen nodes, starts nodes that are down, and stops
        duplicate nodes.
        """
        for twin in self.duplicate_nodes_up:
            twin.kill()
        self.network.clear_conditions()
        self.push_loss = 0.0
        for machine in self.machines.values():
            machine.disk_slowness = 1.0
            machine.encoder_delay = 0
            machine.release_disk()
            machine.set_clock_rate(1.0)
            machine.disk.free_bytes = None
            machine.disk.fail_flushes = 0
            machine.disk.fails_read = None
            machine.disk.stop_lying()
            machine.disk.crash_at = None
            if machine.process is not None:
                machine.process.storage.reschedule()
            machine.thaw()
            if not machine.is_up:
                machine.start()

    # The network's other end ---

    def _deliver(self, sender: str, receiver: str, lane: str, content: object) -> bool:
        client = self.clients.get(receiver)
        if client is not None:
            client.receive(sender, lane, content)
            return True
        process = (self.duplicate_nodes.get(receiver) or self.machines[receiver]).process
        if process is None:
            return False
        self.trace.note(receiver, f"{lane} from {sender}{_size(content)}")
        process.call(lane, lambda: process.receive(sender, lane, content))
        return True


def _size(content: object) -> str:
    frames = content[1] if isinstance(content, tuple) and isinstance(content[1], list) else content
    return f" {'+'.join([str(len(frame)) for frame in frames])}" if isinstance(frames, list) else ""
