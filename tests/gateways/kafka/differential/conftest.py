"""A real Kafka of one node. Maven fetches it. `ZBROKER_REAL_KAFKA=HOST:PORT` names one that runs with `SETTINGS`."""

import contextlib
import os
from pathlib import Path

import pytest
from gateways.kafka.kafka_clients import RawClient
from gateways.kafka.programs import java, output, running

from zbroker.testing.nodes import free_ports, running_node, wait_for

SETTINGS = """
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:{controller}
listeners=CLIENTS://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
listener.security.protocol.map=CLIENTS:PLAINTEXT,CONTROLLER:PLAINTEXT
inter.broker.listener.name=CLIENTS
controller.listener.names=CONTROLLER
log.dirs={folder}/data
auto.create.topics.enable=false
# Retention would delete the records of the scenarios, whose timestamps are old.
log.initial.task.delay.ms=86400000
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
group.initial.rebalance.delay.ms=0
group.consumer.assignment.interval.ms=0
group.consumer.assignor.offload.enable=false
group.share.assignment.interval.ms=0
group.share.assignor.offload.enable=false
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
share.coordinator.state.topic.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=1
"""


@pytest.fixture(scope="package")
def kafka_java():
    return java(Path(__file__).parent)


@pytest.fixture(scope="package")
def real_kafka(request, tmp_path_factory):
    if address := os.environ.get("ZBROKER_REAL_KAFKA"):
        yield address
        return
    command, folder, port = request.getfixturevalue("kafka_java"), tmp_path_factory.mktemp("kafka"), free_ports(2)
    file = folder / "server.properties"
    file.write_text(SETTINGS.format(port=port, controller=port + 1, folder=folder))
    output(*command, "kafka.tools.StorageTool", "format", "-t", "zbroker-differential-A", "-c", file)

    def coordinates():
        with contextlib.suppress(OSError, EOFError), RawClient(f"127.0.0.1:{port}") as client:
            client.ask("FindCoordinator", 0, key="g")  # which creates the topic of the groups
            client.ask("FindCoordinator", 1, key="t", key_type=1)  # and that of the transactions
            replies = (
                client.ask("OffsetFetch", 7, group_id="g", topics=None),
                client.ask("InitProducerId", transactional_id="t", transaction_timeout_ms=1000),
            )
            return not any(reply.error_code for reply in replies)

    with running(folder / "out", command[0], "-Xmx512m", *command[1:], "kafka.Kafka", file):
        wait_for(coordinates, 180, "Kafka")
        yield f"127.0.0.1:{port}"


@pytest.fixture(scope="package")
def shared_node(tmp_path_factory):
    """Like Kafka's, it creates no topics by itself."""
    with running_node(tmp_path_factory.mktemp("gateway"), key="", kafka={}, topics={"fsync": "never"}) as node:
        yield node
