"""Writes the folders in `data/` for the newest release, with that commit's own code. They never change afterwards.

PYTHONPATH=tests python -m released.freeze COMMIT
"""

from __future__ import annotations

import os
import sys
import tarfile
import tempfile
from pathlib import Path

from released.releases import HERE, Release

WRITERS = ("shop", "depot", "bakery", "mill", "garage", "kiln", "dairy", "market", "pharmacy", "foundry")
"""The programs that leave files. `fleet`, `cellar`, `orchard`, `laundry` and `write_state` need certain releases."""


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


def freeze(commit: str, folder: Path) -> None:
    release = Release(commit, folder)
    for program in WRITERS:
        file = HERE / f"data/{program}-{commit}.tar.gz"
        if not file.exists():
            release.python(HERE / f"programs/{program}.py", folder / program, timeout=1200)
            with tarfile.open(file, "w:gz") as archive:
                archive.add(folder / program, ".", filter=anonymous)


if __name__ == "__main__":
    os.environ["_ZBROKER_PACK_REST_MS"] = "0"  # `market` waits for its packs
    with tempfile.TemporaryDirectory() as scratch:
        freeze(sys.argv[1], Path(scratch))
