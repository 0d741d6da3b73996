"""Share consumers in clusters whose nodes fail."""

import contextlib
import os
import signal
from collections import Counter
from pathlib import Path

import pytest
from gateways.kafka.kafka_clients import RawClient, RawShare, batch, gateway_pid, share_consumer
from gateways.kafka.programs import java, running
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.gateways.kafka.errors import Code
from zbroker.gateways.kafka.share_session import ACCEPT
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
JOBS = Path(__file__).parent / "consumers" / "Jobs.java"


def test_records_stay_with_their_consumer_when_the_coordinator_is_killed(tmp_path):
    with ClusterProcesses(tmp_path, kafka={}) as cluster:
        cluster.admin.create_topic("jobs", partitions=1)
        coordinator = cluster.admin.declare_queue("jobs", "jobs", lease="10m").coordinator
        cluster.wait_until_healed()
        node = next(node for node in cluster.nodes.values() if node.name != coordinator)
        gateway_pid(node)
        with RawClient(node.kafka, node.key) as raw:
            wait_for(lambda: raw.produce("jobs", batch(b"a", b"b", b"c")).error_code == 0, PATIENCE)
            share = RawShare(raw, "jobs", "jobs")
            assert share.take(2) == {0: 1, 1: 1}
            cluster.kill(coordinator)
            code = wait_for(
                lambda: (code := share.acknowledge({0: ACCEPT})) != Code.REQUEST_TIMED_OUT and [code], PATIENCE
            )
            assert code == [0]
            assert share.take(1) == {2: 1}
            assert share.acknowledge({1: ACCEPT, 2: ACCEPT}) == 0
        assert cluster.admin.describe_queue("jobs").leased == 0


@pytest.mark.soak
@pytest.mark.keyless("Java does not log in here")
@pytest.mark.parametrize("fault", ["node killed", "node frozen", "gateway killed"])
def test_no_job_is_lost_while_every_node_fails_in_turn(tmp_path, fault):
    with ClusterProcesses(tmp_path, kafka={}) as cluster, contextlib.ExitStack() as stack:
        cluster.admin.create_topic("jobs", partitions=3)
        cluster.admin.declare_queue("jobs", "jobs", lease="10s", attempts=20)
        bootstrap = ",".join(node.kafka for node in cluster.nodes.values())
        producer = stack.enter_context(Producer(cluster.servers))
        consumer = stack.enter_context(share_consumer(bootstrap, "", "jobs", "jobs", socket_timeout_ms=15_000))
        stack.enter_context(running(tmp_path / "java", *java(), JOBS, bootstrap, "jobs"))
        sent, taken = [], []

        def work(new):
            for _ in range(new):
                producer.send("jobs", str(len(sent)), partition=len(sent) % 3)
                sent.append(len(sent))
            for record in consumer.poll(0.1):
                taken.append(f"{int(record.value())} {record.delivery_count()}")
                consumer.acknowledge(record)
            return taken[:], (tmp_path / "java").read_text().splitlines()

        def wait_for_progress():
            before = work(0)
            wait_for(lambda: all(len(new) > len(old) + 50 for new, old in zip(work(20), before, strict=True)), PATIENCE)

        def is_empty():
            work(0)
            found = cluster.admin.describe_queue("jobs")
            return found.waiting + found.delayed + found.leased + found.dead == 0

        for node in cluster.nodes.values():
            wait_for_progress()
            former = gateway_pid(node)
            os.kill(node.pid if "node" in fault else former, signal.SIGKILL if "killed" in fault else signal.SIGSTOP)
            wait_for_progress()
            if "node" in fault:
                cluster.restart(node.name)
            wait_for(lambda node=node, former=former: gateway_pid(node) != former, PATIENCE)
            cluster.wait_until_healed()
        producer.flush()
        wait_for(is_empty, PATIENCE)
        deliveries = [line for lines in work(0) for line in lines]
        assert {int(line.split()[0]) for line in deliveries} == set(sent)
        assert Counter(deliveries).most_common(1)[0][1] == 1, "a job is repeated only as another attempt"
        assert not [node.name for node in cluster.nodes.values() if "Traceback" in node.log.read_text()]
