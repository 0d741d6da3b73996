"""The data folders in `data/`, which the released commits wrote."""

import json
import struct
import tarfile
from contextlib import contextmanager
from pathlib import Path

from released.clocks import node_at
from released.releases import HERE

from zbroker.protocol import batch


def files_of(commit, case):
    """The bytes of each file of a case, such as `3-killed`, by its path below the case's folder."""
    with tarfile.open(HERE / "data" / f"{commit}-folders.tar.xz") as archive:
        members = [each for each in archive if each.isfile() and Path(each.name).parts[0] == case]
        return {Path(each.name).relative_to(case): archive.extractfile(each).read() for each in members}


def unpack(commit, case, target):
    for path, data in files_of(commit, case).items():
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        (target / path).write_bytes(data)
    return target


def snapshot_of(folder):
    """All files below a folder, to see whether anything changes."""
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def extract(name, commit, target):
    with tarfile.open(HERE / f"data/{name}-{commit}.tar.gz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.0 has no filters
        archive.extractall(target)
    return target


@contextmanager
def resumed_node(folder, **options):
    """Runs a node on a folder of `write_state.py`, at the time when the release stopped."""
    with node_at(json.loads((folder / "kept.json").read_text())["time"], folder, **options) as node:
        yield node


def in_first_layout(current):
    """Returns a batch as the first release stored it: without the run time and the flush mark."""
    head = bytes(current[:76] + current[84 : batch.HEADER_CRC_AT])
    return head + struct.pack("<I", batch.crc32c(head)) + current[batch.HEADER_SIZE :]
