"""Nodes of a release and of today in one cluster, under load."""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from released.folder_contents import contents
from released.releases import HERE, LAST, SECOND
from released.stored import unpack

import zbroker
from zbroker import Admin, Consumer, Producer
from zbroker.protocol.features import FEATURE_LEVEL, MIN_LEVEL
from zbroker.testing import journals
from zbroker.testing.members import MemberProcess
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = [pytest.mark.tools, pytest.mark.processes, pytest.mark.timeout(400)]

PARTITIONS = 3
TODAY = Path(zbroker.__file__).parents[1]


class MixedCluster(ClusterProcesses):
    """Three nodes, each of which runs the code in a folder of the test's choice."""

    def spawn(self, name, code):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", f"{code}{os.pathsep}{HERE / 'programs/small_snapshots'}")
            patch.setenv("PYTHONSAFEPATH", "1")
            self.nodes[name].spawn()

    def bring_back(self, name, code):
        self.spawn(name, code)
        assert f"running {code}/zbroker/" in self.nodes[name].wait_until_serving(60).said()
        self.wait_until_healed(60)

    def is_sent_a_snapshot(self, name, code):
        """Whether a node that was down for many changes of the metadata gets them as a snapshot."""
        topics = [f"while-{name}-{number}" for number in range(12)]
        # Just after another voter's crash, the election of a controller takes as long as the default timeout.
        with Admin(self.servers, timeout=60) as admin:
            for topic in topics:
                admin.create_topic(topic, partitions=1, replicas=1)
        self.bring_back(name, code)
        with Admin(self.nodes[name].servers) as admin:
            assert set(topics) <= {topic.name for topic in admin.topics()}
        return "installing a snapshot" in self.nodes[name].said()


class Load:
    """Numbers that are written to all partitions in turn, and a consumer that follows."""

    def __init__(self, servers):
        self.servers = servers
        self.acknowledged = 0
        self.read = []
        self.stop_writing, self.stop_reading = threading.Event(), threading.Event()
        self._threads = ThreadPoolExecutor(2)
        self._writer, self._reader = self._threads.submit(self._write), self._threads.submit(self._read)

    def _write(self):
        with Producer(self.servers) as producer:
            while not self.stop_writing.wait(0.01):
                numbers = range(self.acknowledged, self.acknowledged + 10 * PARTITIONS)
                for delivery in [producer.send("load", b"%d" % n, partition=n % PARTITIONS) for n in numbers]:
                    delivery.result()
                self.acknowledged = numbers.stop

    def _read(self):
        with Consumer(self.servers, "load", start="earliest") as consumer:
            while not self.stop_reading.is_set():
                self.read += consumer.poll(0.1)

    def _wait_until_read(self, count):
        def is_read():
            for done in filter(lambda job: job.done(), (self._writer, self._reader)):
                done.result()
            return len(self.read) >= count

        wait_for(is_read, 60, "records to be written and read")

    def goes_on(self):
        """Waits until every partition has taken and served more."""
        self._wait_until_read(self.acknowledged + 20 * PARTITIONS)

    def finish(self):
        """Checks that every number was read once and in order, and is in the log so."""
        self.stop_writing.set()
        self._writer.result()
        self._wait_until_read(self.acknowledged)
        with Consumer(self.servers, "load", start="earliest", until_end=True) as consumer:
            stored = list(consumer)
        for records, partition in itertools.product((self.read, stored), range(PARTITIONS)):
            found = [(record.offset, int(record.value)) for record in records if record.partition == partition]
            assert found == list(enumerate(range(partition, self.acknowledged, PARTITIONS)))

    def close(self):
        self.stop_writing.set()
        self.stop_reading.set()
        self._threads.shutdown()


@pytest.fixture
def old(install):
    return install(LAST).folder


@pytest.fixture
def cluster(request, old, tmp_path):
    """Three nodes of a release. With a parameter, they start on that frozen folder."""
    if getattr(request, "param", None):
        unpack(*request.param, tmp_path)
    with contextlib.closing(MixedCluster(tmp_path, session_timeout="5s")) as cluster:
        for name in cluster.nodes:
            cluster.spawn(name, old)
        cluster.start(60).admin.create_topic("load", partitions=PARTITIONS)
        yield cluster


@pytest.fixture
def load(cluster):
    with contextlib.closing(Load(cluster.servers)) as load:
        load.goes_on()
        yield load


@pytest.fixture
def join(cluster, tmp_path):
    """Starts a member of the group `books`."""
    with contextlib.ExitStack() as members:

        def start(name):
            member = MemberProcess(name, cluster.servers, "load", "books", tmp_path, session_timeout=30)
            members.callback(member.kill)
            wait_for(lambda: member.journal().runs, 60, f"{name} to be given a partition")
            return member

        yield start


@pytest.mark.parametrize(
    ("cluster", "level"),
    [(None, 18), pytest.param((SECOND, "3-stopped"), MIN_LEVEL, marks=pytest.mark.long)],
    indirect=["cluster"],
    ids=["level-18", "level-16"],
)
def test_nodes_are_upgraded_one_by_one_and_go_back_again(cluster, old, level, load, join):
    member, topics_before = join("reader"), len(cluster.admin.topics())
    for code in (TODAY, old):
        for name in cluster.nodes:
            assert cluster.stop(name) == 0
            load.goes_on()
            cluster.bring_back(name, code)
        cluster.admin.create_topic(f"after-{len(cluster.admin.topics())}")
        assert cluster.admin.cluster().feature_level == level
    load.finish()
    assert len(cluster.admin.topics()) == topics_before + 2
    wait_for(lambda: cluster.admin.describe_group("books").lag == 0, 60, "the group to commit all")
    assert journals.missing([member.journal()], cluster.admin.offsets("load")) == []


@pytest.mark.parametrize("cluster", [(SECOND, "3-stopped")], indirect=True, ids=["level-16"])
def test_a_cluster_at_the_lowest_level_is_upgraded_with_its_controller_last(cluster, load, join):
    def stored():
        found = contents(cluster.servers)
        del found["records"]["table"]  # compaction goes on
        return found

    member, before, controller = join("reader"), stored(), cluster.controller()
    assert cluster.admin.cluster().feature_level == MIN_LEVEL
    for name in sorted(cluster.nodes, key=lambda name: name == controller):
        assert cluster.controller() == controller
        assert cluster.stop(name) == 0
        load.goes_on()
        cluster.bring_back(name, TODAY)
        assert cluster.admin.cluster().feature_level == MIN_LEVEL
        load.goes_on()
    cluster.admin.finish_upgrade()
    assert cluster.admin.cluster().feature_level == FEATURE_LEVEL
    load.finish()
    assert stored() == before
    wait_for(lambda: cluster.admin.describe_group("books").lag == 0, 60, "the group to commit all")
    assert journals.missing([member.journal()], cluster.admin.offsets("load")) == []


@pytest.mark.long
def test_a_mixed_cluster_survives_snapshots_fail_overs_and_rebalances(cluster, old, load, join):
    members = [join("first")]

    cluster.kill("node1")
    assert cluster.is_sent_a_snapshot("node1", TODAY)  # by a controller of the release
    members.append(join("second"))

    cluster.kill("node2")  # one node of each is left, and neither commits without the other
    load.goes_on()
    assert members[0].stop(60) == 0
    wait_for(lambda: len(cluster.admin.describe_group("books").members) == 1, 60, "the first member to leave")
    cluster.bring_back("node2", TODAY)

    cluster.kill("node3")
    assert cluster.is_sent_a_snapshot("node3", old)  # by a controller of today

    cluster.kill("node1")
    load.goes_on()
    members.append(join("third"))

    load.finish()
    ends = cluster.admin.offsets("load")
    wait_for(lambda: not journals.missing([member.journal() for member in members], ends), 60, "the group to read all")
