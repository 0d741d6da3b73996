"""A simulated disk that fails as real ones do, and a storage that runs a log's requests on it.

Files and folders have a state in the cache and one on the disk. A power failure may lose any part of what was not
flushed, block by block and in any order, of appends and overwrites alike. The disk can be full, and have bad blocks and
flipped bits. A flush can fail as a kernel's does: once, after which the pages count as clean. A disk can also confirm
flushes that it has not done. The power can go in the middle of any operation. `SimulatedStorage` runs requests late and
out of order, as threads would. Everything follows from a seed.
"""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable, Iterator, Sequence

from zbroker.core.log.storage import Completion, StorageRequest, execute
from zbroker.protocol.batch import Buffer

BLOCK, PAGE = 512, 4096
"""Bytes that reach the disk together or not at all, and bytes that the system clears together when it truncates."""

Change = tuple[int, bytes | None]
"""A write (position, bytes), or a truncation (length, None)."""


class PowerLost(BaseException):
    """The machine is off. Not an `Exception`, so that no code under test handles it."""


class SimulatedFile:
    """A file's bytes in the cache and on the disk, and the changes that are not flushed yet."""

    def __init__(self) -> None:
        self.cached = bytearray()
        self.durable = bytearray()
        self.changes: list[Change] = []
        self.unreadable: list[tuple[int, int]] = []

    def change(self, change: Change) -> None:
        """Changes the cache. The disk follows at a flush."""
        apply_change(self.cached, change)
        self.changes.append(change)
        if self.unreadable:  # a disk replaces a bad block when it is written or freed
            position, data = change
            end = 1 << 62 if data is None else position + len(data)
            self.unreadable = [bad for bad in self.unreadable if not position <= bad[0] < end]

    def flush(self) -> None:
        """Brings the disk up to the cache."""
        for change in self.changes:
            apply_change(self.durable, change)
        self.changes.clear()

    def copy(self) -> SimulatedFile:
        """A file with the cache's bytes, all of them flushed."""
        same = SimulatedFile()
        same.cached, same.durable = bytearray(self.cached), bytearray(self.cached)
        return same

    def lose_power(self, rng: random.Random) -> None:
        """Keeps some of the changes that were not flushed, and drops the rest.

        Each block has its old content or that after one of the writes, independently of the other blocks. The file's
        size reaches the disk separately, so it may be that of another moment than the blocks.
        """
        count = len(self.changes)
        style = rng.choice(("all", "none", "some", "some", "some"))
        if count and style != "none":
            sized = count if style == "all" else rng.randint(0, count)
            self._arrive(rng, sized, torn=style == "some")
        self.changes = []
        self.cached = bytearray(self.durable)

    def _arrive(self, rng: random.Random, sized: int, *, torn: bool) -> None:
        """Applies the first `sized` changes of the file's size, and by chance some changes of each block."""
        data, size, count = self.durable, len(self.durable), len(self.changes)
        arrived: dict[int, int] = {}
        for number, (position, written) in enumerate(self.changes):
            if written is None:
                if number < sized:
                    apply_change(data, (position, None))
                    size = position
                elif rng.random() < 0.5:  # the page's end is zeros already, and the file as long as before
                    end = min(len(data), -(-position // PAGE) * PAGE)
                    data[position:end] = bytes(max(0, end - position))
                continue
            if number < sized:
                size = max(size, position + len(written))
            for at, block in _blocks(position, written):
                place = at // BLOCK
                if place not in arrived:
                    arrived[place] = rng.choice((0, count, count, rng.randint(0, count)))
                if not torn or number < arrived[place]:
                    apply_change(data, (at, block))
        apply_change(data, (size, None))


def _blocks(position: int, written: bytes) -> Iterator[tuple[int, bytes]]:
    """Splits a write into pieces of one block each, with their positions."""
    at = 0
    while at < len(written):
        behind = at + BLOCK - (position + at) % BLOCK
        yield position + at, written[at:behind]
        at = behind


def apply_change(data: bytearray, change: Change) -> None:
    """Makes one change to a file's bytes. A gap between the file's end and a write is filled with zeros."""
    position, written = change
    if len(data) < position:
        data.extend(bytes(position - len(data)))
    if written is None:
        del data[position:]
    else:
        data[position : position + len(written)] = written


Node = "SimulatedFile | SimulatedFolder"


class SimulatedFolder:
    """A folder's names in the cache and on the disk, and the changes (name, file or None) that are not flushed yet."""

    def __init__(self) -> None:
        self.cached: dict[str, SimulatedFile | SimulatedFolder] = {}
        self.durable: dict[str, SimulatedFile | SimulatedFolder] = {}
        self.changes: list[list[tuple[str, SimulatedFile | SimulatedFolder | None]]] = []

    def change(self, *names: tuple[str, SimulatedFile | SimulatedFolder | None]) -> None:
        """Changes some names at once."""
        _rename(self.cached, names)
        self.changes.append(list(names))

    def flush(self) -> None:
        """Brings the names on the disk up to the cache, but not the contents of files."""
        for names in self.changes:
            _rename(self.durable, names)
        self.changes.clear()

    def copy(self) -> SimulatedFolder:
        """A folder with copies of everything in this one, all flushed."""
        same = SimulatedFolder()
        same.cached = {name: node.copy() for name, node in self.cached.items()}
        same.durable = dict(same.cached)
        return same

    def lose_power(self, rng: random.Random) -> None:
        """Keeps some of the names' changes, and does the same for everything below."""
        if rng.random() < 0.5:
            self.changes = self.changes[: rng.randint(0, len(self.changes))]
            arrived = self.changes
        else:
            arrived = [names for names in self.changes if rng.random() < 0.6]
        for names in arrived:
            _rename(self.durable, names)
        self.changes = []
        self.cached = dict(self.durable)
        for name in sorted(self.durable):
            self.durable[name].lose_power(rng)


def _rename(
    entries: dict[str, SimulatedFile | SimulatedFolder],
    names: Sequence[tuple[str, SimulatedFile | SimulatedFolder | None]],
) -> None:
    for name, node in names:
        if node is None:
            entries.pop(name, None)
        else:
            entries[name] = node


class SimulatedDisk:
    """`zbroker.core.log.storage.Files` on a disk that fails when it is told to.

    Args:
        rng: decides what a power loss leaves; seed it.

    Attributes:
        free_bytes: how many bytes the disk takes in all, None for no limit.
        operations: how many calls have changed or flushed something.
        crash_at: the operation in whose middle the power goes, None for never.
        fail_flushes: how many of the next flushes fail. Their changes are dropped, and later flushes succeed.
        fails_read: tells by a file's path whether a request's read fails now. A test's own reads never do.
        is_in_request: a storage request is running.
        lies: it confirms flushes without doing them, until its power goes or `stop_lying` is called.
        puts_off: takes each flush with its path. If it returns True, the flush is only confirmed, and it may do the
            flush later.
        flushes: how many flushes of files and folders there were.
    """

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.free_bytes: int | None = None
        self.operations = 0
        self.crash_at: int | None = None
        self.fail_flushes = 0
        self.lies = False
        self.puts_off: Callable[[str, Callable[[], None]], bool] | None = None
        self.fails_read: Callable[[str], bool] | None = None
        self.is_in_request = False
        self.flushes = 0
        self.is_off = False
        self.hook: Callable[[str, str], None] | None = None
        self._root = SimulatedFolder()
        self._owed_flushes: list[SimulatedFile | SimulatedFolder] = []

    # Faults ---

    def lose_power(self) -> None:
        """Switches the machine off and on again."""
        self.is_off = False
        self.crash_at = None
        self.fail_flushes = 0
        self.lies = False
        self._owed_flushes.clear()
        self._root.lose_power(self.rng)

    def stop_lying(self) -> None:
        """Does the flushes that were only confirmed so far, and all later flushes."""
        self.lies = False
        while self._owed_flushes:
            self._owed_flushes.pop().flush()

    def restart(self) -> None:
        """The process was killed, and the machine goes on: all writes stay, flushed or not."""
        self.is_off = False
        self.crash_at = None

    def copy(self) -> SimulatedFolder:
        """Copies everything that is in the cache, flushed or not."""
        return self._root.copy()

    def restore(self, copied: SimulatedFolder) -> None:
        """Replaces everything by a copy, which is flushed."""
        self._root = copied.copy()

    def flip_bits(self, path: str, position: int, mask: int = 1) -> None:
        """Flips bits of one byte, in the cache and on the disk."""
        file = self._file(path)
        for data in (file.cached, file.durable):
            if position < len(data):
                data[position] ^= mask

    def make_unreadable(self, path: str, position: int, length: int) -> None:
        """Makes reads of a range of a file fail with `EIO`."""
        self._file(path).unreadable.append((position, position + length))

    def cut(self, path: str, length: int) -> None:
        """Truncates a file, in the cache and on the disk."""
        file = self._file(path)
        file.flush()
        del file.cached[length:], file.durable[length:]

    def lose_file(self, path: str) -> None:
        """Removes a file, from the cache and the disk."""
        folder, name = self._place(path)
        folder.change((name, None))
        folder.flush()

    def durable(self, path: str) -> bytes:
        """A file's bytes on the disk."""
        return bytes(self._file(path).durable)

    def after_power_loss(self, path: str) -> bytes | None:
        """A file's bytes if the power went now and nothing that is not flushed survived, None if its name did not."""
        at: SimulatedFile | SimulatedFolder | None = self._root
        for name in path.split("/"):
            at = at.durable.get(name) if isinstance(at, SimulatedFolder) else None
        return bytes(at.durable) if isinstance(at, SimulatedFile) else None

    @property
    def used(self) -> int:
        """Bytes in all files."""
        return _used(self._root)

    # Files ---

    def list(self, folder: str) -> list[str]:
        """The names in a folder, sorted."""
        found = self._find(folder)
        return sorted(found.cached) if isinstance(found, SimulatedFolder) else []

    def size(self, path: str) -> int:
        """A file's size, -1 where there is no such file."""
        found = self._find(path)
        return len(found.cached) if isinstance(found, SimulatedFile) else -1

    def free_space(self) -> int:
        """Returns how many more bytes the disk takes."""
        return 1 << 62 if self.free_bytes is None else max(0, self.free_bytes - self.used)

    def read(self, path: str, position: int, length: int) -> bytes:
        """Reads up to `length` bytes."""
        self._check_power()
        file = self._file(path)
        if self.fails_read is not None and self.is_in_request and self.fails_read(path):
            raise OSError(errno.EIO, "input/output error", path)
        if any(first < position + length and position < end for first, end in file.unreadable):
            raise OSError(errno.EIO, "bad block", path)
        return bytes(file.cached[position : position + length])

    def write(self, path: str, position: int, buffers: Sequence[Buffer]) -> None:
        """Writes all buffers, or as much of them as there is room for."""
        data = b"".join(buffers)
        crash = self._count("write", path)
        folder, name = self._place(path)
        file = folder.cached.get(name)
        if file is None:
            file = SimulatedFile()
            folder.change((name, file))
        assert isinstance(file, SimulatedFile)
        room = self._room(max(0, position + len(data) - len(file.cached)), len(data))
        if crash:
            room = self.rng.randint(0, room)
            if position + room < len(file.cached):  # no size hides half a block here, and the system copies whole pages
                room = max(0, room - (position + room) % BLOCK)
        if room:
            file.change((position, data[:room]))
        if crash:
            self._lose_power()
        if room < len(data):
            raise OSError(errno.ENOSPC, "no space left on device", path)

    def write_back(self, path: str, position: int, data: Buffer) -> None:
        """Writes as `write` does, since this disk has no reserve."""
        self.write(path, position, [data])

    def flush_together(self, paths: Sequence[str]) -> bool:  # noqa: ARG002
        """Declines, so that each flush can fail or be interrupted by itself."""
        return False

    def flush(self, path: str) -> None:
        """Flushes a file."""
        if self._count("flush", path):
            self._lose_power()
        self.flushes += 1
        file = self._file(path)
        if self.fail_flushes:
            self.fail_flushes -= 1
            file.changes.clear()
            raise OSError(errno.EIO, "input/output error", path)
        self._flush_or_lie(path, file)

    def flush_folder(self, folder: str) -> None:
        """Flushes a folder's names."""
        if self._count("flush_folder", folder):
            self._lose_power()
        self.flushes += 1
        found = self._folder(folder)
        if self.fail_flushes:
            self.fail_flushes -= 1
            found.changes.clear()
            raise OSError(errno.EIO, "input/output error", folder)
        self._flush_or_lie(folder, found)

    def truncate(self, path: str, length: int) -> None:
        """Truncates a file, or extends it with zeros."""
        if self._count("truncate", path):
            self._lose_power()
        self._file(path).change((length, None))

    def rename(self, old: str, new: str) -> None:
        """Renames a file or folder."""
        if self._count("rename", old):
            self._lose_power()
        source, name = self._place(old)
        target, new_name = self._place(new)
        if name not in source.cached:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), old)
        node = source.cached[name]
        if source is target:
            source.change((name, None), (new_name, node))
        else:
            target.change((new_name, node))
            source.change((name, None))
            # A journal makes the move atomic, while folders here lose their changes one by one.
            self._flush_or_lie(new, target)
            self._flush_or_lie(old, source)

    def remove(self, path: str) -> None:
        """Removes a file."""
        if self._count("remove", path):
            self._lose_power()
        folder, name = self._place(path)
        if name not in folder.cached:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        folder.change((name, None))

    def make_folder(self, folder: str) -> None:
        """Creates a folder, and those above it."""
        if self._count("make_folder", folder):
            self._lose_power()
        at = self._root
        for name in folder.split("/"):
            below = at.cached.get(name)
            if below is None:
                below = SimulatedFolder()
                at.change((name, below))
            assert isinstance(below, SimulatedFolder)
            at = below

    def remove_empty_folder(self, folder: str) -> None:
        """Removes a folder, and fails if anything is in it."""
        if self._folder(folder).cached:
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), folder)
        self.remove_folder(folder)

    def remove_folder(self, folder: str) -> None:
        """Removes a folder and everything in it."""
        if self._count("remove_folder", folder):
            self._lose_power()
        if self._find(folder) is not None:
            above, name = self._place(folder)
            above.change((name, None))

    # Within ---

    def _flush_or_lie(self, path: str, flushed: SimulatedFile | SimulatedFolder) -> None:
        if self.lies:
            self._owed_flushes.append(flushed)
        elif self.puts_off is None or not self.puts_off(path, flushed.flush):
            flushed.flush()

    def _count(self, kind: str, path: str) -> bool:
        """Counts an operation. Returns whether the power goes in its middle."""
        self._check_power()
        if self.hook is not None:
            self.hook(kind, path)
        self.operations += 1
        return self.operations == self.crash_at

    def _lose_power(self) -> None:
        self.is_off = True
        raise PowerLost

    def _check_power(self) -> None:
        if self.is_off:
            raise PowerLost

    def _room(self, growth: int, length: int) -> int:
        """How many bytes of a write the disk has room for."""
        if self.free_bytes is None or not growth:
            return length
        return max(0, length - max(0, growth - max(0, self.free_bytes - self.used)))

    def _find(self, path: str) -> SimulatedFile | SimulatedFolder | None:
        at: SimulatedFile | SimulatedFolder | None = self._root
        for name in path.split("/") if path else ():
            if not isinstance(at, SimulatedFolder):
                return None
            at = at.cached.get(name)
        return at

    def _file(self, path: str) -> SimulatedFile:
        found = self._find(path)
        if not isinstance(found, SimulatedFile):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return found

    def _folder(self, path: str) -> SimulatedFolder:
        found = self._find(path)
        if not isinstance(found, SimulatedFolder):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return found

    def _place(self, path: str) -> tuple[SimulatedFolder, str]:
        above, _, name = path.rpartition("/")
        return self._folder(above), name


def _used(folder: SimulatedFolder) -> int:
    total = 0
    for node in folder.cached.values():
        total += _used(node) if isinstance(node, SimulatedFolder) else len(node.cached)
    return total


class SimulatedStorage:
    """`zbroker.core.log.storage.Storage` over a simulated disk, in steps.

    The requests of one owner in one lane run in order, except for reads. All others run in any order. Completions are
    delivered in later steps, in any order.

    Args:
        disk: runs the requests.
        rng: decides what comes next. None keeps the order in which requests were submitted.
        deliver: takes each completion.
        observe: is shown each completion as soon as its request has run, before it is delivered.
    """

    def __init__(
        self,
        disk: SimulatedDisk,
        rng: random.Random | None,
        deliver: Callable[[Completion], None],
        observe: Callable[[Completion], None] | None = None,
    ) -> None:
        self.disk = disk
        self.deliver = deliver
        self._rng = rng
        self.running: StorageRequest | None = None
        """The request that runs, or in whose middle the power went."""
        self._observe = observe
        self._waiting: list[StorageRequest] = []
        self._done: list[Completion] = []

    @property
    def idle(self) -> bool:
        """Whether no request waits, and no completion."""
        return not self._waiting and not self._done

    @property
    def steps_left(self) -> int:
        """How many steps it takes until it is idle."""
        return 2 * len(self._waiting) + len(self._done)

    def submit(self, request: StorageRequest) -> None:
        """Takes a request for a later step."""
        self._waiting.append(request)

    def write_now(self, folder: str, base: int, position: int, batch: Buffer) -> bool:  # noqa: ARG002
        """Declines, so that every write takes steps."""
        return False

    def step(self) -> bool:
        """Runs one request or delivers one completion. Returns False where there was none.

        Raises:
            PowerLost: the disk's power went while a request ran.
        """
        if self.idle:
            return False
        choices = len(self._waiting) + len(self._done)
        run = bool(self._waiting) and (
            self._rng is None or not self._done or self._rng.randrange(choices) < len(self._waiting)
        )
        if run:
            self.running = self._pick_request()
            done = self._execute(self.running)
            self.running = None
            self._done.append(done)
            if self._observe is not None:
                self._observe(done)
        else:
            self.deliver(self._pick_completion())
        return True

    def run_all(self) -> None:
        """Steps until it is idle."""
        while self.step():
            pass

    def discard(self) -> None:
        """Drops all requests and completions, since the process has ended."""
        self._waiting.clear()
        self._done.clear()

    def _execute(self, request: StorageRequest) -> Completion:
        self.disk.is_in_request = True
        try:
            return execute(self.disk, request)
        finally:
            self.disk.is_in_request = False

    def _pick_request(self) -> StorageRequest:
        if self._rng is None:
            return self._waiting.pop(0)
        at = self._rng.randrange(len(self._waiting))
        chosen = self._waiting[at]
        for earlier, request in enumerate(self._waiting[:at]):
            if request.owner == chosen.owner and request.lane == chosen.lane != "read":
                return self._waiting.pop(earlier)
        return self._waiting.pop(at)

    def _pick_completion(self) -> Completion:
        if self._rng is None:
            return self._done.pop(0)
        return self._done.pop(self._rng.randrange(len(self._done)))
