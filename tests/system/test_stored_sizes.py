"""Plans count the stored size of a packed topic, and its plain size once the topic is compacted."""

import pytest
from simulation.scenario import Scenario

from zbroker.client.admin.disk_usage import disk_usage
from zbroker.client.admin.move_plans import Survey
from zbroker.errors import InvalidSetting
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch

pytestmark = pytest.mark.slow


def log_of(scenario, machine):
    return machine.broker.replica_manager.find(scenario.topic_id, 0).log


def answer(scenario, request, *body):
    replies = scenario.ask(scenario.leader.name, request, *body)
    scenario.cluster.run_until(lambda: replies, 30, "a reply")
    return replies[0]


@pytest.fixture
def scenario():
    made = Scenario(nodes=3, segment_size="8KiB")
    batch = encode_batch([(0, b"key", bytes(100), ())], base_timestamp=1, max_timestamp=1)
    for _ in range(50):
        answer(made, messages.Produce(topic_id=made.topic_id), bytes(batch))
    made.cluster.run_until(lambda: all(log_of(made, one).packer.saved_bytes for one in made.cluster.up), 20, "packing")
    return made


@pytest.mark.parametrize("cleanup", ["delete", "compact"])
def test_plans_count_what_a_new_replica_stores(scenario, cleanup):
    status = answer(scenario, messages.Status(include_logs=True, include_sizes=True))
    metadata = answer(scenario, messages.Metadata())
    (topic,) = metadata.topics
    topic.settings["cleanup"] = cleanup
    log = log_of(scenario, scenario.leader)
    expected = log.stored_size if cleanup == "delete" else log.size
    assert Survey(metadata, {status.node: status}, []).size((topic.topic_id, 0)) == expected
    assert disk_usage(topic, [topic], [status]).partitions == [expected]


def test_the_controller_refuses_compaction_while_another_node_lacks_room(scenario):
    *_, other, controller = sorted(scenario.cluster.up, key=lambda machine: machine.broker.quorum.is_controller)
    log = log_of(scenario, other)
    needed = log.size - log.stored_size + log.settings.segment_size
    alter = messages.AlterTopic(name="t", topic_id=scenario.topic_id, settings={"cleanup": "compact"})

    def is_reported():
        return controller.broker.peers.handshakes[other.name].lacking_bytes

    other.broker.disk_space.free = needed - 1
    scenario.cluster.run_until(is_reported, 5, "the report")
    with pytest.raises(InvalidSetting, match=f"unpack it: {other.name} lacks 1 MiB;"):
        scenario.admin.call(alter)
    other.broker.disk_space.free = needed
    scenario.cluster.run_until(lambda: not is_reported(), 5, "the next report")
    assert scenario.admin.call(alter).topic.settings["cleanup"] == "compact"
