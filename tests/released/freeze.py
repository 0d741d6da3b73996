"""Writes the files in `data/` for one released commit, with that commit's own code. They never change afterwards.

PYTHONPATH=tests python -m released.freeze COMMIT
"""

from __future__ import annotations

import sys
import tarfile
import tempfile
from pathlib import Path

from released.releases import HERE, Release

WRITERS = {
    "shop": "streams",
    "depot": "transactions",
    "bakery": "notify",
    "mill": "deploy",
    "garage": "mqtt",
    "fleet": "streams/operators/key_windows.py",
    "kiln": "node/disk/reports_file.py",
    "dairy": "streams/tables.py",
    "cellar": "cli/loading/parquet_loading.py",
    "orchard": "views",
}
"""The programs that leave files, each with the newest package or module that a release needs to run it."""


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


def freeze(commit: str, folder: Path) -> None:
    release = Release(commit, folder)
    for name in ("wire", "public"):
        (HERE / f"data/{name}-{commit}.txt").write_text(release.python(HERE / f"programs/list_{name}.py").stdout)
    for program, package in WRITERS.items():
        is_frozen = (HERE / f"data/{program}-{commit}.tar.gz").exists()
        if (folder / "zbroker" / package).exists() and not is_frozen:
            release.python(HERE / f"programs/{program}.py", folder / program)
            with tarfile.open(HERE / f"data/{program}-{commit}.tar.gz", "w:gz") as archive:
                archive.add(folder / program, ".", filter=anonymous)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        freeze(sys.argv[1], Path(scratch))
