"""Has a released commit write the data folders that `test_folders.py` opens: `python make_folders.py COMMIT`.

The archive has a folder for one node and for three, stopped in order and killed, each with what that commit read in it.
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
SMALLER = {"int = 10_000": "int = 12", "segment_bytes: int = 1 << 20": "segment_bytes: int = 2048"}
"""With these, a few changes make a snapshot of the metadata, and delete the beginning of its log."""


def check_out(commit, folder):
    archive = subprocess.run(
        ["git", "archive", commit, "zbroker"], cwd=HERE.parents[1], capture_output=True, check=True
    )
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    (snapshots,) = (path for path in folder.rglob("*.py") if "class SnapshotSettings" in path.read_text())
    text = snapshots.read_text()
    for old, new in SMALLER.items():
        text = text.replace(old, new)
    snapshots.write_text(text)


def fill(cluster):
    from zbroker import Consumer, InvalidSetting, Producer
    from zbroker.testing.nodes import wait_for

    admin = cluster.admin
    admin.create_topic("plain", partitions=2, segment_size="1KiB", retention="forever")
    admin.create_topic("gone")
    admin.create_topic("table", cleanup="compact", segment_size="1KiB", min_dirty=1)
    admin.create_topic("trimmed", fsync="interval", timestamp="append")
    admin.create_topic("empty")
    try:
        admin.create_topic("tiny", retention_size="64KiB")
    except InvalidSetting:  # the second release refuses so little
        admin.create_topic("tiny", retention_size="4MiB")
    with Producer(cluster.servers, linger_ms=0) as producer, Producer(cluster.servers, compression="zstd") as packing:
        for n in range(24):
            producer.send("plain", b"value %d" % n, key=b"%d" % n, headers=[("n", b"%d" % n)]).result(30)
            producer.send("table", None if n == 22 else b"row %d" % n, key=b"%d" % (n % 3)).result(30)
            packing.send("plain", b"packed " * 20)
        for n in range(6):
            producer.send("trimmed", b"%d" % n).result(30)
            producer.send("tiny", b"%d" % n).result(30)
    admin.delete_records("trimmed", 0, 4)
    admin.delete_topic("gone")

    def table_rows():
        with Consumer(cluster.servers, "table", start="earliest", until_end=True) as consumer:
            return sum(1 for _ in consumer)

    wait_for(lambda: table_rows() < 20, 60, "compaction")
    with Consumer(cluster.servers, "plain", group="left", start="earliest", until_end=True) as consumer:
        assert sum(1 for _ in consumer) == 48
    member = Consumer(cluster.servers, "tiny", group="member", start="earliest")
    member.commit(next(record for record in member if record.offset == 2))
    return member


def write_folders(target):
    from folder_contents import contents

    from zbroker.testing.nodes import ClusterProcesses

    for count in (1, 3):
        for how in ("stopped", "killed"):
            folder = target / f"{count}-{how}"
            with ClusterProcesses(folder, count, session_timeout="5s") as cluster:
                member = fill(cluster)
                (folder / "contents.json").write_text(json.dumps(contents(cluster.servers)))
                if how == "killed":
                    for name in cluster.nodes:
                        cluster.freeze(name)
                for name in cluster.nodes:
                    cluster.stop(name) if how == "stopped" else cluster.kill(name)
                member.close(0)


def without_leftovers(member):
    if any(map(Path(member.name).match, ("reserve", "lock", "node?.yaml", "node?.log"))):
        return None
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


def main(commit):
    with tempfile.TemporaryDirectory() as temporary:
        code, folders = Path(temporary, "code"), Path(temporary, "folders")
        code.mkdir()
        check_out(commit, code)
        program = f"import make_folders, pathlib; make_folders.write_folders(pathlib.Path({str(folders)!r}))"
        variables = os.environ | {"PYTHONPATH": f"{code}{os.pathsep}{HERE}"}
        subprocess.run([sys.executable, "-c", program], cwd=code, env=variables, check=True)
        with tarfile.open(HERE / "data" / f"{commit}-folders.tar.xz", "w:xz") as archive:
            archive.add(folders, ".", filter=without_leftovers)


if __name__ == "__main__":
    main(sys.argv[1])
