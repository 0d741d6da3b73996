"""Three real nodes become six, and then three others, while a group, a queue and an app go on."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml
from support.command_line import CommandLine, serving
from support.patience import PATIENCE

from zbroker import Consumer, Producer, QueueWorker
from zbroker.testing.nodes import ClusterProcesses, wait_for

cli = CommandLine()
APP = """\
from zbroker.streams import App

app = App("copier")
app.stream("numbers").to("copies")
"""


class Traffic:
    """A producer of numbers, a member of a group and a queue's worker, with the numbers that each has handled."""

    def __init__(self):
        self.sent, self.read, self.worked = [], [], []
        self.has_sent_all, self.has_ended = threading.Event(), threading.Event()
        self.worker = QueueWorker(None, "numbers", queue="jobs")

    def produce(self):
        with Producer() as producer:
            while not self.has_sent_all.wait(0.02):
                number = len(self.sent)
                producer.send("numbers", str(number), key=str(number)).result(PATIENCE)
                self.sent.append(number)

    def consume(self):
        with Consumer(None, "numbers", group="readers", start="earliest") as consumer:
            while not self.has_ended.is_set():
                self.read += [int(record.value) for record in consumer.poll(0.2)]
                consumer.commit()

    def work(self):
        with self.worker:
            self.worker.run(lambda job: self.worked.append(int(job.value)))

    def handled(self):
        with Consumer(None, "copies", start="earliest", until_end=True) as consumer:
            copied = [int(record.value) for record in consumer]
        return [sorted(self.read), sorted(self.worked), sorted(copied)]

    def wait_for(self, more):
        wanted = set(range(len(self.sent) + more))
        wait_for(lambda: all(map(wanted.issubset, self.handled())), 2 * PATIENCE, "the group, the queue and the app")

    def stop(self):
        self.has_sent_all.set()
        self.has_ended.set()
        self.worker.stop()


def grow(cluster):
    cluster.start()
    assert "node4, node5, node6 have no partitions; `zbroker cluster rebalance`" in cli("cluster status --wait")
    cli("cluster rebalance --yes --wait")
    partitions = cluster.admin.describe_topic("numbers").partitions
    assert sorted(each.replicas[0] for each in partitions) == list(cluster.nodes)
    assert "nothing more to move" in cli("cluster rebalance")
    assert "rebalance" not in cli("cluster status --wait")


def remove(cluster, name):
    servers = cluster.nodes[name].servers if cluster.nodes[name].running else cluster.servers
    assert f"removed {name}" in cli(f"cluster remove {name} --yes --wait --servers {servers}")
    wait_for(lambda: not cluster.nodes[name].running, PATIENCE, f"{name} to stop")
    assert "Traceback" not in cluster.nodes[name].said()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_six_nodes_shrink_to_three_with_nothing_lost_or_doubled(tmp_path, monkeypatch, request):
    old = ["node1", "node2", "node3"]
    cluster = ClusterProcesses(tmp_path, 6, voters=old, session_timeout="3s")
    request.addfinalizer(cluster.close)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZBROKER_SERVERS", cluster.servers)
    for name in old:
        cluster.nodes[name].spawn()
    wait_for(lambda: all(cluster.nodes[name].serves() for name in old), PATIENCE, "three nodes")
    cluster.admin.create_topics(["numbers", "copies"], partitions=6)
    Path("copier.py").write_text(APP)
    traffic = Traffic()
    app = serving([sys.executable, "-m", "zbroker", "app", "run", "copier.py"], "", tmp_path / "app.log")
    with app, ThreadPoolExecutor(3) as pool:
        producing, *others = map(pool.submit, (traffic.produce, traffic.consume, traffic.work))
        try:
            traffic.wait_for(20)
            grow(cluster)
            for name in old:
                if name == "node2":
                    cluster.kill(name)
                remove(cluster, name)
                traffic.wait_for(20)
            traffic.has_sent_all.set()
            producing.result()
            traffic.wait_for(0)
        finally:
            traffic.stop()
            for future in (producing, *others):
                future.result()
    assert traffic.handled() == [traffic.sent] * 3
    voters = {node.name: node.voter for node in cluster.admin.cluster().nodes}
    assert voters == dict.fromkeys(["node4", "node5", "node6"], True)
    assert "3 of 3 up" in cli("cluster status --wait")
    cluster.admin.alter_topic("numbers", replicas=3)
    assert "topic alter numbers --replicas 2" in cli("cluster remove node4 --yes", status=1)
    cluster.admin.alter_topic("numbers", replicas=2)
    assert "topics that follow the cluster will have only 2 replicas" in cli("cluster remove node4 --yes")
    assert cluster.admin.describe_topic("copies").settings["replicas"] == 2


def test_a_plan_names_the_service_and_the_mqtt_address_of_a_dead_node(tmp_path):
    cluster = ClusterProcesses(tmp_path, 2, voters=["node1"], mqtt={})
    node = cluster.nodes["node2"]
    config = yaml.safe_load(node.config.read_text())
    node.config.write_text(yaml.safe_dump(config | {"services": {"watcher": {"zbroker": "cluster events --follow"}}}))
    with cluster:
        wait_for(lambda: any(copy.pid and copy.age > 1 for copy in cluster.admin.services()), PATIENCE, "its report")
        node.kill()
        plan = cluster.admin.remove_node("node2", dry_run=True)
        assert (plan.services, plan.mqtt_addresses) == (("watcher",), (node.mqtt,))
