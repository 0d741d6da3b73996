"""Several logs above one journal on a simulated disk, with random work and random faults.

The world knows each log's batches by itself. After every start, a log has to have all batches that it had called
flushed, and no batch that it had called truncated.
"""

import errno
import random
from collections import Counter

from core.log.world import SMALL, World
from msgspec.structs import replace

from zbroker.core.log import AppendFailed, Log, LogFailed, LogOpened, set_aside
from zbroker.core.log.events import LogTruncated
from zbroker.core.log.journal.journal import Journal, JournalSettings
from zbroker.core.log.journal.requests import JournalRequest
from zbroker.testing.simulator.disk import PowerLost, SimulatedDisk, SimulatedStorage

ALWAYS = JournalSettings(256 << 10, own_flushes=0)


class Storage(SimulatedStorage):
    """Lets a log's flush of a segment fail again after a failure, as `RealFiles` does while the file is open.

    The journal's flushes succeed all the same, because they may come long after the file was closed.
    """

    def __init__(self, disk, *arguments):
        super().__init__(disk, *arguments)
        self._errors = {}
        self._flush_once = disk.flush
        disk.flush = self._flush

    def _flush(self, path):
        if path in self._errors and not isinstance(self.running, JournalRequest):
            raise self._errors[path]
        try:
            self._flush_once(path)
        except OSError as error:
            if path.endswith(".log") and error.errno == errno.EIO:
                self._errors[path] = error
            raise

    def discard(self):
        super().discard()
        self._errors.clear()


class Member(World):
    """One of the logs. All its batches below `promised` have to survive."""

    def __init__(self, node, number):
        super().__init__(None, node.rng.random())
        self.folder = f"topics/t/{number}"
        self.disk = self.files = node.disk
        self.storage = node.storage
        segment_size = node.rng.choice(node.segment_sizes)
        fsync = node.fsyncs[number % len(node.fsyncs)]
        self.settings = replace(SMALL, segment_size=segment_size, defer_flush=True, fsync=fsync)
        self.promised = 0
        self.limit = 1 << 62

    def path(self, name):
        return f"{self.folder}/{name}"

    def names(self, suffix=""):
        return [name for name in self.files.list(self.folder) if name.endswith(suffix)]

    def deliver(self, completion):
        log = self.log
        event = log.on_event(completion, self.now)
        if isinstance(event, LogOpened):
            assert not log.damaged, f"lost: {self.folder} is damaged at {log.damaged}"
            assert log.end_offset >= self.promised, f"lost: {self.folder} from {log.end_offset} to {self.promised}"
            assert log.end_offset <= len(self.appended), f"came back: {self.folder} from {len(self.appended)}"
        if isinstance(event, LogOpened | LogTruncated | AppendFailed) and log.state != "opening":
            del self.appended[log.end_offset :]
        if isinstance(event, LogOpened | LogTruncated):
            self.limit = 1 << 62
        if log.state == "open":
            self.promised = min(log.flushed_offset, self.limit)
        if event is not None:
            self.events.append(event)

    def truncate(self, offset):
        self.limit = offset
        self.promised = min(self.promised, offset)
        self.log.truncate(None, offset)

    @property
    def takes_batches(self):
        return self.log.state == "open" and not self.log.full and not self.log.is_truncating


class Node:
    """The logs, their journal and their disk. `requests` counts what has run, by its class."""

    def __init__(
        self, seed=0, logs=4, settings=ALWAYS, *, shuffles=False, segment_sizes=(1 << 20,), fsyncs=("always",)
    ):
        self.rng = random.Random(seed)
        self.disk = SimulatedDisk(self.rng)
        self.storage = Storage(self.disk, self.rng if shuffles else None, self._deliver)
        self.settings = settings
        self.segment_sizes = segment_sizes
        self.fsyncs = fsyncs
        self.members = [Member(self, number) for number in range(logs)]
        self.requests = Counter()
        self.is_allowed = True
        self.is_format_raised = False
        self.now = 0
        self.start()
        self.run()

    def start(self):
        self.storage.discard()
        self.journal = Journal(
            self.storage, self.settings, is_allowed=lambda: self.is_allowed, raise_format=self._raise_format
        )
        self.journal.on_tick(self.now)
        for member in self.members:
            member.events.clear()
            member.log = Log(member.folder, member.settings, self.journal)
            member.log.make_lazy()
            member.log.open()

    def _raise_format(self):
        self.is_format_raised = True

    def _deliver(self, completion):
        self.requests[type(completion.request).__name__] += 1
        for done in self.journal.on_done([completion]):
            for member in self.members:
                if member.folder == done.request.owner:
                    member.deliver(done)

    def run(self):
        self.storage.run_all()

    def tick(self, ms=1000):
        self.now += ms
        self.journal.on_tick(self.now)
        for member in self.members:
            member.now = self.now
            member.log.on_tick(self.now)

    def wait(self, seconds):
        for _ in range(seconds):
            self.tick()
            self.run()

    def write_to_all(self, rounds=1):
        for _ in range(rounds):
            for member in self.members:
                member.append()
            self.run()

    def stop(self):
        for member in self.members:
            member.log.close()
        self.run()
        self.journal.close()
        self.run()

    def drop_unflushed(self):
        """Cuts the power at the worst moment for the segments."""
        for member in self.members:
            for name in self.disk.list(member.folder):
                self.disk._file(member.path(name)).changes.clear()
        self.disk.lose_power()

    def check(self):
        self.run()
        for member in self.members:
            assert member.log.state == "open", member.events
            member.events.clear()
            assert member.read_all() == (member.kept(member.log.start_offset), []), f"changed: {member.folder}"

    @property
    def has_failed(self):
        events = (event for member in self.members for event in member.events)
        return self.journal.error is not None or any(isinstance(event, LogFailed) for event in events)


def run_history(seed, steps=600):
    """Runs a random history, checks it, and returns the node."""
    rng = random.Random(seed)
    settings = JournalSettings(rng.choice((24 << 10, 64 << 10, 256 << 10)), rng.choice((0, 1, 2)))
    fsyncs = (("always",), ("always", "interval"), ("interval",))[seed % 3]
    node = Node(seed, 6, settings, shuffles=True, segment_sizes=(8000, 1 << 20), fsyncs=fsyncs)
    node.write_to_all(2)
    for _ in range(steps):
        try:
            _act(node, rng)
            for _ in range(rng.choice((0, 1, 5, 40))):
                if not node.storage.step() or node.has_failed:
                    break
            if node.has_failed:
                raise PowerLost
        except PowerLost:
            rng.choice((node.disk.lose_power, node.disk.restart))()
            node.start()
    node.disk.free_bytes = node.disk.fails_read = None
    node.disk.lose_power()
    node.start()
    node.check()
    assert not [name for name in node.disk.list(set_aside.FOLDER) if "journal" in name], "came back: a false alarm"
    return node


ACTIONS = {
    "append": 150, "defer": 40, "epoch": 2, "truncate": 8, "delete": 3, "checkpoint": 3, "tick": 20, "crash": 8,
    "failed flush": 1, "full": 1, "read errors": 1, "heal": 15,
}  # fmt: skip


def _act(node, rng):
    disk = node.disk
    (action,) = rng.choices(list(ACTIONS), list(ACTIONS.values()))
    ready = [member for member in node.members if member.takes_batches]
    for member in rng.sample(ready, min(len(ready), rng.randint(1, 6) if action == "append" else 1)):
        log = member.log
        match action:
            case "append" | "defer":
                member.append(size=rng.choice((10, 100, 100, 700, 2000)), defer_flush=action == "defer")
            case "epoch":
                member.append(epoch=log.last_epoch + 1)
            case "truncate":
                member.truncate(max(log.start_offset, log.written_offset - rng.randint(1, 3)))
            case "delete":
                log.retention.delete_before(None, max(log.start_offset, log.flushed_offset - 2))
            case "checkpoint":
                log.request_checkpoint()
    match action:
        case "tick":
            node.tick()
        case "crash":
            disk.crash_at = disk.operations + rng.randint(1, 20)
        case "failed flush":
            disk.fail_flushes = 1
        case "full":
            disk.free_bytes = disk.used - rng.choice((0, 20_000))
        case "read errors":
            disk.fails_read = lambda _: rng.random() < 0.1
        case "heal":
            disk.free_bytes = disk.fails_read = None
