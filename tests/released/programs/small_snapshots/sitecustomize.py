"""Has a node make a snapshot of its metadata every few batches, and say which code it runs and when it is sent one."""

import sys

import zbroker
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.raft.snapshot_manager import SnapshotManager, SnapshotSettings

install = SnapshotManager.install


def say_and_install(self, **options):
    print("installing a snapshot", file=sys.stderr, flush=True)
    install(self, **options)


SnapshotManager.install = say_and_install
MetadataQuorum.__init__.__kwdefaults__["snapshots"] = SnapshotSettings(max_batches=5, segment_bytes=1024)
print("running", zbroker.__file__, file=sys.stderr, flush=True)
