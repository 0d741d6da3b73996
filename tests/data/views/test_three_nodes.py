"""On three nodes, a query, a running view and the SQL port share their files, and stay right through any trouble."""

from __future__ import annotations

import contextlib
import os
import shutil

import psycopg
import pytest
from gateways.sql.ports import connect, running_port
from support.archives import archived
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.backup import backup, restore
from zbroker.testing.nodes import ClusterProcesses, wait_for

SQL = "select count(*) as records, sum(n) as total from T"
FULL_DISK = """
import os, shutil
def disk_usage(path, real=shutil.disk_usage):
    usage = real(path)
    return usage._replace(free=0) if os.path.exists({marker!r}) and str(path).startswith({state!r}) else usage
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ClusterProcesses(tmp_path_factory.mktemp("cluster"), session_timeout="3s") as cluster:
        yield cluster


@pytest.fixture
def servers(cluster):
    return cluster.servers


@pytest.fixture
def admin(servers):
    with Admin(servers, PATIENCE) as admin:
        yield admin


@pytest.fixture
def full_disk(state, tmp_path, monkeypatch):
    """A file whose existence leaves the state folder no room, in this process and in new ones."""
    code = FULL_DISK.format(marker=str(tmp_path / "full"), state=str(state.path))
    (tmp_path / "sitecustomize.py").write_text(f"{code}shutil.disk_usage = disk_usage\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    exec(code, names := {})
    monkeypatch.setattr(shutil, "disk_usage", names["disk_usage"])
    return tmp_path / "full"


class Readers(contextlib.ExitStack):
    """A view's worker and a port, which keep running."""

    def __init__(self, site, folder):
        super().__init__()
        self._site = site
        self._folder = folder

    def start(self):
        self._running = self._site.start(SQL)
        self.callback(self._running.worker.close)
        self._db = self.enter_context(connect(self.enter_context(running_port(self._folder, self._site.servers))))

    def send(self, numbers, key="a"):
        with self._site.afresh() as site:
            site.send(*({"n": n} for n in numbers), key=key)

    def check(self, *parts):
        """The first answers of a query and of the port must be right. A view has to become so, and stay so."""
        numbers = [n for part in parts for n in part]
        rows = [{"records": len(numbers), "total": sum(numbers)}]
        assert wait_for(self._ask_port, PATIENCE, "the port's answer") == [(len(numbers), sum(numbers))]
        self._running.until(lambda: self._is_written(rows), f"the view's rows {rows}")
        self._running.settle()
        assert (self._site.rows(), self._site.query(SQL)) == (rows, rows)

    def _is_written(self, rows):
        return self._site.v in [topic.name for topic in self._site.admin.topics()] and self._site.rows() == rows

    def _ask_port(self):
        with contextlib.suppress(psycopg.errors.ObjectNotInPrerequisiteState):  # it has not caught up yet
            return self._db.execute(self._site.named(SQL)).fetchall()


def create(site):
    site.create(retention="forever", replicas=2, min_insync=1)


@pytest.fixture
def readers(site, state, full_disk, tmp_path):
    """They have read the numbers 0 to 5."""
    create(site)
    with Readers(site, tmp_path) as readers:
        readers.send(range(6))
        readers.start()
        readers.check(range(6))
        assert state.offsets() == [(0, 3), (3, 6)]
        yield readers


@pytest.mark.long
def test_an_unclean_election(cluster, site, readers, state):
    def partition():
        return site.admin.describe_topic(site.t).partitions[0]

    leader = partition().leader
    [behind] = set(partition().replicas) - {leader}
    cluster.stop(behind)
    readers.send(range(6, 12))
    readers.check(range(12))
    assert state.offsets()[-1] == (9, 12)
    cluster.kill(leader)
    cluster.restart(behind, PATIENCE)
    wait_for(lambda: partition().leader is None, PATIENCE, "the partition to have no leader")
    site.admin.accept_loss(site.t, 0, behind)
    readers.send(range(100, 106))  # the same offsets again
    readers.check(range(6), range(100, 106))
    cluster.restart(leader, PATIENCE)
    cluster.wait_until_healed(PATIENCE)
    readers.check(range(6), range(100, 106))


@pytest.mark.long
def test_an_erasure_that_the_next_leader_has_missed(cluster, site, readers, archive):
    def partition():
        return site.admin.describe_topic(site.t).partitions[0]

    readers.send(range(6, 9), key="b")
    readers.send(range(9, 12))
    readers.check(range(12))
    archive.catch_up()
    leader = partition().leader
    [absent] = set(partition().replicas) - {leader}
    cluster.stop(absent)
    site.admin.erase_records(site.t, keys=["b"])
    readers.send([100], key="b")
    left = [*range(6), 9, 10, 11, 100]
    readers.check(left)
    cluster.restart(absent, PATIENCE)
    cluster.wait_until_healed(PATIENCE)
    cluster.stop(leader)
    readers.check(left)
    assert archive.numbers() == left
    archive.catch_up()
    assert archived(archive.folder) == left
    cluster.start(PATIENCE).wait_until_healed(PATIENCE)


def test_a_restore(site, readers, tmp_path):
    backup(site.servers, tmp_path / "backup", [site.t])
    readers.send(range(6, 12))
    readers.check(range(12))
    site.admin.delete_topic(site.t)
    restore(site.servers, tmp_path / "backup", [site.t])
    readers.send(range(100, 106))
    readers.check(range(6), range(100, 106))


@pytest.mark.long
def test_a_topic_that_is_created_again(site, readers):
    site.admin.delete_topic(site.t)
    create(site)
    readers.send(range(100, 106))
    readers.check(range(100, 106))


@pytest.mark.long
def test_a_power_cut(cluster, readers, state):
    readers.send(range(6, 12))
    readers.check(range(12))
    readers.close()
    for node in cluster.nodes:
        cluster.kill(node)
    empty, short, zeroed, with_hole = state.files()
    empty.write_bytes(b"")
    os.truncate(short, short.stat().st_size - 9)
    zeroed.write_bytes(bytes(zeroed.stat().st_size))
    with_hole.write_bytes(bytes(500) + with_hole.read_bytes()[500:])
    cluster.start(PATIENCE).wait_until_healed(PATIENCE)
    readers.start()
    readers.check(range(12))


@pytest.mark.long
def test_a_full_disk(readers, state, full_disk):
    full_disk.touch()
    readers.send(range(6, 12))
    readers.check(range(12))
    assert state.files() == []
    full_disk.unlink()
    readers.send(range(12, 18))
    readers.check(range(18))
    assert state.files()
