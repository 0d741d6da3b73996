"""The data folders in `data/`, which the released commits wrote."""

import tarfile
from pathlib import Path

from released.releases import HERE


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
