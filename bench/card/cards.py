"""Two stand-ins for a slow card: a throttled block device, and a model whose flushes never combine."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

from bench.wear import device
from zbroker.testing.nodes import ClusterProcesses

WRITES_A_SECOND = 500
"""The random writes that a card of application class A1 has to manage."""
LIMITS = Path("/sys/fs/cgroup/blkio/blkio.throttle.write_iops_device")

MODEL = """
import contextlib, os, threading, time

lock = threading.Lock()
free_at = 0.0

def flush(fd):
    global free_at
    with lock:
        done = free_at = max(free_at, time.monotonic()) + {seconds}
    time.sleep(max(0.0, done - time.monotonic()))

os.fsync = os.fdatasync = flush
with contextlib.suppress(ImportError):  # an older checkout calls no syncfs
    import zbroker.node.disk.file_system_flush as module
    module.syncfs = flush
"""

Card = Callable[[ClusterProcesses], contextlib.AbstractContextManager[None]]


@contextlib.contextmanager
def on_python_path(folder: Path) -> Iterator[None]:
    """Lets new processes import from a folder before all others."""
    path = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    with mock.patch.dict(os.environ, PYTHONPATH=path, PYTHONSAFEPATH="1"):
        yield


@contextlib.contextmanager
def model(cluster: ClusterProcesses, flush_ms: int) -> Iterator[None]:
    """Lets each node sleep in place of `fsync` and `syncfs`, for one flush after the other. Writes cost nothing."""
    folder = cluster.nodes["node1"].config.parent
    (folder / "sitecustomize.py").write_text(MODEL.format(seconds=flush_ms / 1000), encoding="utf-8")
    with on_python_path(folder):
        yield


def why_not_throttled() -> str | None:
    """Returns a sentence if this process cannot throttle a device."""
    return device.why_not() or (None if os.access(LIMITS, os.W_OK) else "it needs cgroup v1's controller blkio")


@contextlib.contextmanager
def throttled(cluster: ClusterProcesses) -> Iterator[None]:
    """Gives each node ext4 on a loop device with limited writes. The kernel admits them in bursts."""
    with contextlib.ExitStack() as stack:
        for node in cluster.nodes.values():
            disk = stack.enter_context(device.mounted())
            (disk.folder / "data").mkdir()
            node.data.symlink_to(disk.folder / "data")
            number = disk.counters.parent.name
            LIMITS.write_text(f"{number} {WRITES_A_SECOND}", encoding="ascii")
            stack.callback(LIMITS.write_text, f"{number} 0", encoding="ascii")
        yield
