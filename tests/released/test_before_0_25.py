"""A cluster from before 0.28 is upgraded with all nodes stopped. What still runs such a version is refused by name."""

import json
import subprocess
import sys
from contextlib import closing

import pytest
from released.clocks import clock_at
from released.releases import FIFTEENTH, FIRST, SIXTH
from released.stored import extract, unpack
from support.bridges import stored
from support.command_line import CommandLine
from support.patience import PATIENCE
from support.segments import used_size_of_file

from zbroker import Admin, Producer
from zbroker.protocol.features import FEATURE_LEVEL, MIN_LEVEL
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.keyless("the folders are of clusters without keys")]
TOPICS = ("orders", "sensor", "single")


def kept_in(folder):
    return json.loads((folder / "kept.json").read_text())


def assert_whole(cluster):
    for topic in TOPICS:
        assert sorted(int(record.value) for record in stored(cluster.servers, topic)) == list(range(60)), topic
    assert [one.offset for one in cluster.admin.describe_group("books").offsets] == [40]


def test_a_single_node_is_told_once_that_its_topics_will_not_follow_the_cluster(tmp_path):
    with ClusterProcesses(unpack(FIRST, "1-stopped", tmp_path), 1, session_timeout="5s") as cluster:
        said = [CommandLine()("cluster finish-upgrade --servers", cluster.servers) for _ in range(2)]
    assert ["keep their one replica if you add nodes" in each for each in said] == [True, False]


def test_a_stopped_cluster_of_0_9_starts_and_is_told_its_former_defaults(tmp_path):
    folder = extract("cluster", SIXTH, tmp_path) / "stopped"
    with clock_at(kept_in(folder)["time"]), ClusterProcesses(folder, session_timeout="5s") as cluster:
        cluster.wait_until_healed()
        assert cluster.admin.cluster().feature_level == MIN_LEVEL
        assert_whole(cluster)

        command = [sys.executable, "-m", "zbroker", "cluster", "finish-upgrade", "--servers", cluster.servers]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=True)
        for topic in ("orders", "sensor"):
            assert f"zbroker topic alter {topic} --set retention=forever" in done.stdout
        assert "zbroker queue declare packing --set keep_dead=forever" in done.stdout
        assert cluster.admin.cluster().feature_level == FEATURE_LEVEL
        assert cluster.admin.describe_topic("orders").settings["retention"] == "7d"
        with Producer(cluster.servers) as producer:
            assert producer.send("sensor", b"60").result(PATIENCE).offset == 60


def test_a_leader_of_0_9_whose_log_a_power_cut_has_shortened_takes_no_record_from_the_others(tmp_path):
    folder = extract("cluster", SIXTH, tmp_path) / "killed"
    kept = kept_in(folder)
    (segment,) = (folder / kept["leader"]).glob(f"data/topics/{kept['sensor']}/0/*.log")
    segment.write_bytes(segment.read_bytes()[: used_size_of_file(segment) // 2])
    with clock_at(kept["time"]), ClusterProcesses(folder, session_timeout="5s") as cluster:
        cluster.wait_until_healed()
        assert_whole(cluster)


@pytest.mark.tools
@pytest.mark.parametrize("commit", [FIFTEENTH, SIXTH, FIRST])
@pytest.mark.long_cases(SIXTH, FIRST)
def test_a_node_that_was_left_on_an_older_release_is_named_until_it_is_upgraded(commit, tmp_path, install):
    folder = (
        unpack(FIRST, "3-stopped", tmp_path) if commit == FIRST else extract("cluster", SIXTH, tmp_path) / "stopped"
    )
    with closing(ClusterProcesses(folder, session_timeout="5s")) as cluster:
        first, second, left = cluster.nodes.values()
        if commit == FIRST:
            settings = json.loads(left.config.read_text())
            del settings["cluster"]["open"]
            left.config.write_text(json.dumps(settings))

        def findings():
            with Admin(first.servers) as admin:
                return [(finding.code, finding.subject) for finding in admin.cluster().findings]

        with install(commit).for_children():
            left.spawn()
        first.spawn()
        wait_for(lambda: "node3 runs a version before 0.28" in first.said(), PATIENCE, "the reason in the log")
        assert "stops all nodes once, or upgrades node by node through 0.28" in first.said()
        second.start(PATIENCE)
        first.wait_until_serving(PATIENCE)
        wait_for(lambda: ("not_upgraded", "node3") in findings(), PATIENCE, "the finding")
        left.stop()
        left.start(PATIENCE)
        wait_for(lambda: ("not_upgraded", "node3") not in findings(), PATIENCE, "the finding to end")
        cluster.wait_until_healed()


@pytest.mark.tools
@pytest.mark.parametrize(
    "program",
    [
        "with zbroker.Producer(servers) as producer: producer.send('orders', b'new').result()",
        "with zbroker.Consumer(servers, 'orders', start='earliest', until_end=True) as consumer: list(consumer)",
        "with zbroker.Consumer(servers, 'orders', group='books', until_end=True) as consumer: list(consumer)",
    ],
    ids=["producer", "consumer", "member"],
)
def test_a_client_of_the_first_release_says_why_it_is_refused(program, node, install, tmp_path):
    """A member of a group raises the refusal. The others log it and try again, as if the node were down."""
    node.admin.create_topic("orders", partitions=1)
    command = [sys.executable, "-c", f"import zbroker\nservers = {node.servers!r}\n{program}"]
    log = tmp_path / "client.log"
    with install(FIRST).for_children(), log.open("w") as file, subprocess.Popen(command, stderr=file) as client:
        try:
            wait_for(lambda: "this client is of zbroker's first release" in log.read_text(), PATIENCE, "the refusal")
        finally:
            client.kill()
    assert node.admin.offsets("orders") == {0: 0}
