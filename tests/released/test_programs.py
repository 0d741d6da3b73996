"""The clients and examples of 0.28.0, against today's nodes."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys

import msgspec
import pytest
from released.releases import HERE, LAST
from support.patience import PATIENCE
from support.tools import missing, need

from zbroker import Consumer, Producer
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = [pytest.mark.tools, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ClusterProcesses(tmp_path_factory.mktemp("nodes"), session_timeout="5s", key="") as cluster:
        yield cluster


@pytest.fixture
def release(install, monkeypatch):
    monkeypatch.delenv("ZBROKER_KEY", raising=False)  # the cluster has none
    return install(LAST)


def values(cluster, topic):
    with Consumer(cluster.servers, topic, start="earliest", until_end=True) as consumer:
        return [record.value for record in consumer]


def test_the_python_client_does_everything_and_sees_what_todays_sees(release, cluster):
    name = f"client-{release.commit}"
    done = release.python(HERE / "programs/use_client.py", cluster.servers, name)
    assert done.stderr == ""  # nothing was misread or refused
    topic, group, about = json.loads(done.stdout)

    def today(value):
        return json.loads(msgspec.json.encode(value))

    def described_in_full():
        """A partition has no offsets for the moment in which its preferred leader takes over."""
        found = cluster.admin.describe_topic(name)
        return all(None not in (part.end_offset, part.high_watermark) for part in found.partitions) and today(found)

    expected = wait_for(described_in_full, PATIENCE, "all leaders")
    assert (topic["id"], topic["settings"]) == (expected["id"], expected["settings"])
    for found, wanted in zip(topic["partitions"], expected["partitions"], strict=True):
        assert 0 <= found["epoch"] <= wanted["epoch"]  # the preferred leader may have taken over since
        for field in ("replicas", "start_offset", "end_offset", "high_watermark"):
            assert found[field] == wanted[field]
    expected = today(cluster.admin.describe_group(name))
    assert 0 < group["epoch"] <= expected["epoch"]
    assert [(one["offset"], one["time"]) for one in group["offsets"]] == [
        (one["offset"], one["time"]) for one in expected["offsets"]
    ]
    assert about["id"] == cluster.admin.cluster().id
    assert about["version"] > 0


def test_the_command_line(release, cluster):
    name = f"cli-{release.commit}"

    def zbroker(*arguments, given=""):
        return release.python("-m", "zbroker", *arguments, "--servers", cluster.servers, given=given).stdout

    zbroker("topic", "create", name, "--partitions", "1")
    zbroker("produce", name, given="one\ntwo\n")
    assert values(cluster, name) == [b"one", b"two"]
    assert zbroker("consume", name, "--group", name, "--from", "earliest", "--until-end") == "one\ntwo\n"
    assert name in zbroker("group", "list")
    assert [one["offset"] for one in json.loads(zbroker("group", "describe", name, "--json"))["offsets"]] == [2]
    assert cluster.admin.cluster().id in zbroker("cluster", "status", "--json")


def test_the_bare_python_examples(release, cluster):
    name, examples = f"bare-{release.commit}", release.folder / "examples"
    cluster.admin.create_topic(name, partitions=3)
    with Producer(cluster.servers) as producer:
        for number in range(3):
            producer.send(name, b"in %d" % number, partition=number)
    leader = cluster.nodes[cluster.leader_of(name)].servers
    assert release.python(examples / "bare_client.py", leader, name).stdout.splitlines() == [
        "written at offset 1",
        "0 None b'in 0' []",
        "1 b'store-7' b'17.50' [['unit', b'EUR']]",
    ]
    member = (examples / "bare_member.py", leader, name, name)
    assert release.python(*member).stdout.splitlines() == ["in 0", "17.50", "in 1", "in 2"]
    assert [one.offset for one in cluster.admin.describe_group(name).offsets] == [2, 1, 1]
    assert release.python(*member).stdout == ""


@contextlib.contextmanager
def printing(command, file, **options):
    """Runs a program that goes on for ever; gives a function that answers with its lines so far."""
    with file.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output, **options) as process:

        def lines():
            assert process.poll() is None, file.read_text()
            return file.read_text().split("\n")[:-1]

        try:
            yield lines
        finally:
            process.kill()


def test_live_readers_go_on_through_a_change_of_leaders(release, cluster, tmp_path):
    name, folder = f"live-{release.commit}", release.folder / "examples/node"
    if subprocess.run([need("npm"), "ci"], cwd=folder, capture_output=True).returncode:
        missing("npm could not install the packages of the release's examples")
    cluster.admin.create_topic(name, partitions=1, fsync="never")
    where = ["--servers", cluster.servers, name]
    written = [f"js {number}" for number in range(1500)]
    produce = ["node", "producer.js", "--compression", "zstd", *where]
    subprocess.run(produce, cwd=folder, input="\n".join(written), text=True, check=True, capture_output=True)
    assert values(cluster, name) == [value.encode() for value in written]

    consume = ["--from", "earliest", *where]
    python = [sys.executable, "-u", "-m", "zbroker", "consume", *consume]
    with (
        printing(["node", "consumer.js", *consume], tmp_path / "js", cwd=folder) as javascript_lines,
        printing(python, tmp_path / "python", env=os.environ | release.variables) as python_lines,
        Producer(cluster.servers) as producer,
    ):

        def write():
            written.append(f"live {len(written)}")
            producer.send(name, written[-1].encode()).result()

        def have_read():
            return (
                [json.loads(line)["value"] for line in javascript_lines()]
                == written
                == [line for line in python_lines() if line.startswith(("js ", "live "))]
            )

        while not (javascript_lines() and python_lines()):  # they subscribe while batches are pushed
            write()
        leader = cluster.leader_of(name)
        for undo in (False, True):
            for _ in range(10):
                write()
                wait_for(have_read, 30)
            cluster.admin.drain(leader, undo=undo)
            assert undo or cluster.leader_of(name) != leader
