"""Three nodes that fail under idempotent producers and groups: each record once, in order, at its offset."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import sys
from pathlib import Path

import confluent_kafka
import pytest
from gateways.kafka.kafka_clients import RawClient, gateway_pid, member, pythonic, rdkafka, stored
from gateways.kafka.programs import java, output, running
from gateways.kafka.suites.run import FRANZ_GO
from support.patience import PATIENCE
from support.tools import need

from zbroker import ZBrokerError
from zbroker.testing.lan import Lan, LanCluster, why_not
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PRODUCERS = Path(__file__).parent / "producers"
CLIENTS = ("librdkafka", "kafka-python", "aiokafka", "java", "franz-go")
NODES = ("node1", "node2", "node3")


def producer_command(client, bootstrap, key, folder):
    if client == "java":
        return [*java(), PRODUCERS / "Numbers.java", bootstrap]
    if client == "franz-go":
        shutil.copy(PRODUCERS / "numbers.go", folder)
        for step in (("mod", "init", "numbers"), ("get", "@".join(FRANZ_GO)), ("build", ".")):
            output(need("go"), *step, cwd=folder)
        return [folder / "numbers", bootstrap]
    settings = (rdkafka if client == "librdkafka" else pythonic)(bootstrap, key)
    return [sys.executable, PRODUCERS / "numbers_in_python.py", client, json.dumps(settings)]


class Workload(contextlib.ExitStack):
    """Each client writes a topic of its name. A group of each protocol reads librdkafka's, and commits."""

    def __init__(self, cluster, folder):
        super().__init__()
        self._cluster, self._folder = cluster, folder
        self._producers, self._groups = {}, {}

    def start(self, *clients):
        cluster = self._cluster
        bootstrap, key = ",".join(node.kafka for node in cluster.nodes.values()), cluster.nodes["node1"].key
        for client, command in [(each, producer_command(each, bootstrap, key, self._folder)) for each in clients]:
            cluster.admin.create_topic(client, partitions=1)
            self._producers[client] = self.enter_context(running(self._folder / client, *command, client))
        for protocol in ("classic", "consumer"):
            consumer = member(bootstrap, key, protocol, "librdkafka", group_protocol=protocol, socket_timeout_ms=10_000)
            self._groups[protocol] = self.enter_context(consumer), {}
        self.wait_for_progress()

    def _acknowledged(self, client):
        return (self._folder / client).read_text().splitlines()

    def _counts(self):
        for consumer, seen in self._groups.values():
            if found := [each for each in consumer.consume(10_000, 0.05) if not each.error()]:
                seen.update((each.offset(), int(each.value())) for each in found)
                with contextlib.suppress(confluent_kafka.KafkaException):
                    consumer.commit(found[-1])
        counts = {client: len(self._acknowledged(client)) for client in self._producers}
        return counts | {name: len(seen) for name, (_, seen) in self._groups.items()}

    def wait_for_progress(self):
        """Every producer is acknowledged, and both groups read and commit records that did not exist before."""
        before = self._counts()
        for client in self._producers:
            wait_for(lambda client=client: self._counts()[client] > before[client] + 100, PATIENCE, client)
        for group in self._groups:
            wait_for(lambda group=group: self._committed(group) > before["librdkafka"] + 100, PATIENCE, group)

    def _committed(self, group):
        self._counts()
        with contextlib.suppress(ZBrokerError):  # the group is new, or its coordinator has just failed
            return sum(each.offset or 0 for each in self._cluster.admin.describe_group(group).offsets)
        return 0

    def check(self):
        for client, process in self._producers.items():
            process.stdin.close()
            assert process.wait(PATIENCE) == 0
            count = len(lines := self._acknowledged(client))
            assert set(lines) == {f"{number} {number}" for number in range(count)}, client
            found = [(each.offset, int(each.value)) for each in stored(self._cluster.servers, client, count)]
            assert found == [(number, number) for number in range(count)], client
            assert self._cluster.admin.offsets(client) == {0: count}
        for name, (_, seen) in self._groups.items():
            wait_for(lambda name=name: (counts := self._counts())[name] == counts["librdkafka"], PATIENCE, name)
            assert list(seen.items()) == [(number, number) for number in range(len(seen))]
        assert not [node.name for node in self._cluster.nodes.values() if "Traceback" in node.log.read_text()]


def test_a_leader_is_killed_under_librdkafka(tmp_path):
    with ClusterProcesses(tmp_path, kafka={}) as cluster, Workload(cluster, tmp_path) as workload:
        workload.start("librdkafka")
        listed = []
        for node in cluster.nodes.values():
            with RawClient(node.kafka, node.key) as raw:
                wait_for(lambda raw=raw: len(raw.ask("DescribeCluster").brokers) == 3, PATIENCE)
                leader = raw.ask("Metadata", topics=None).topics[0].partitions[0].leader_id
                listed += [each.group_id for each in raw.ask("ListGroups").groups]
        assert sorted(listed) == ["classic", "consumer"]
        cluster.kill(f"node{leader}")
        workload.wait_for_progress()
        workload.check()


def test_librdkafka_commits_offsets_after_its_groups_coordinator_has_left_the_metadata(tmp_path):
    with ClusterProcesses(tmp_path, kafka={}) as cluster:
        cluster.admin.create_topic("t")
        bootstrap, key = ",".join(node.kafka for node in cluster.nodes.values()), cluster.nodes["node1"].key
        producer = confluent_kafka.Producer(rdkafka(bootstrap, key, transactional_id="x"))
        with contextlib.closing(confluent_kafka.Consumer(rdkafka(bootstrap, key, group_id="g"))) as consumer:
            group = consumer.consumer_group_metadata()

        def commit(offset):
            producer.begin_transaction()
            producer.send_offsets_to_transaction([confluent_kafka.TopicPartition("t", 0, offset)], group, PATIENCE)
            producer.commit_transaction(PATIENCE)

        def brokers():
            with contextlib.suppress(confluent_kafka.KafkaException):
                return len(producer.list_topics(timeout=1).brokers)

        wait_for(lambda: brokers() == 3, PATIENCE)
        producer.init_transactions(PATIENCE)
        commit(1)
        with RawClient(cluster.nodes["node1"].kafka, key) as raw:
            cluster.kill(f"node{raw.ask('FindCoordinator', 3, key='g').node_id}")
        wait_for(lambda: brokers() == 2, PATIENCE)
        commit(2)
        wait_for(lambda: [each.offset for each in cluster.admin.describe_group("g").offsets] == [2], PATIENCE)
        producer.close()


@pytest.mark.soak
@pytest.mark.keyless("Java and Go do not log in here")
@pytest.mark.parametrize("fault", ["node killed", "node frozen", "gateway killed", "gateway frozen"])
def test_every_node_fails_in_turn_under_every_client(tmp_path, fault):
    with ClusterProcesses(tmp_path, kafka={}) as cluster, Workload(cluster, tmp_path) as workload:
        workload.start(*CLIENTS)
        for node in cluster.nodes.values():
            former = gateway_pid(node)
            os.kill(node.pid if "node" in fault else former, signal.SIGKILL if "killed" in fault else signal.SIGSTOP)
            workload.wait_for_progress()
            if "node" in fault:
                cluster.restart(node.name)
            wait_for(lambda node=node, former=former: gateway_pid(node) != former, PATIENCE)
            cluster.wait_until_healed()
        workload.wait_for_progress()
        workload.check()


@pytest.mark.soak
@pytest.mark.keyless("beyond loopback, a login needs a certificate")
@pytest.mark.parametrize("fault", ["cut off from the nodes", "unplugged"])
def test_every_machine_is_cut_off_in_turn(tmp_path, fault):
    if reason := why_not():
        pytest.skip(reason)
    java()  # Maven needs the real network
    with (
        Lan([*NODES, "client"]) as lan,
        lan.inside("client"),
        LanCluster(tmp_path, lan, NODES, kafka=True) as cluster,
        Workload(cluster, tmp_path) as workload,
    ):
        workload.start("librdkafka", "java")
        for name in NODES:
            if fault == "unplugged":
                lan.unplug(name)
            else:
                lan.cut([name], [other for other in NODES if other != name])
            workload.wait_for_progress()
            lan.mend()
            cluster.wait_until_healed()
        workload.wait_for_progress()
        workload.check()
