"""A consumer that resumes from its own offset learns that tombstones are gone, and no other consumer is bothered."""

import pytest
from support.patience import PATIENCE

from zbroker import Admin, Consumer, DeletionsMissed, Producer
from zbroker.client.admin import erase_operations
from zbroker.client.consumer.consumer import BrowsingConsumer, RelayingConsumer
from zbroker.testing.nodes import running_node, wait_for

LEFT = [2, 4, 5]


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    """The tombstone at offset 3 is gone, and the log is compacted beyond it."""
    with running_node(tmp_path_factory.mktemp("node")) as node, Admin(node.servers, timeout=PATIENCE) as admin:
        admin.create_topic("prices", cleanup="compact", tombstone_grace="0s")
        rows = [("cake", "100"), ("tea", "5"), ("milk", "2"), ("cake", None), ("tea", "8"), ("jam", "3")]
        with Producer(node.servers) as producer:
            for key, value in rows:
                producer.send("prices", value, key).result()
        admin._run(erase_operations.compact_topic("prices"))
        wait_for(lambda: read(node.servers, "earliest") == LEFT, PATIENCE, "the tombstone to go")
        yield node.servers


def read(servers, start, kind=Consumer):
    with kind(servers, "prices", start=start, until_end=True) as consumer:
        return [record.offset for record in consumer]


@pytest.mark.parametrize("start", [1, 3, {("prices", 0): 3}])
def test_an_offset_up_to_a_removed_tombstone_raises_until_the_consumer_starts_again(servers, start):
    with Consumer(servers, "prices", start=start, until_end=True) as consumer:
        for _ in range(2):
            with pytest.raises(DeletionsMissed, match="start again from `earliest`") as raised:
                consumer.poll(PATIENCE)
        assert (raised.value.details["topic"], raised.value.details["partition"]) == ("prices", 0)
        consumer.seek("prices", 0, "earliest")
        assert [record.offset for record in consumer] == LEFT


def test_a_member_that_seeks_to_its_own_offset_raises(servers):
    def resume(partitions):
        consumer.seek(*partitions[0], 2)

    with Consumer(servers, "prices", group="own", on_assigned=resume) as consumer, pytest.raises(DeletionsMissed):
        consumer.poll(PATIENCE)


@pytest.mark.parametrize(("start", "offsets"), [(4, [4, 5]), (0, LEFT), (("time", 0), LEFT), (("last", 5), LEFT)])
def test_other_starts_do_not_raise(servers, start, offsets):
    assert read(servers, start) == offsets


def test_a_pause_or_a_step_back_while_reading_from_the_start_does_not_raise(servers):
    with Consumer(servers, "prices", start="earliest", until_end=True) as consumer:
        (first,) = consumer.poll(PATIENCE, 1)
        consumer.pause("prices", 0)
        consumer.resume("prices", 0)
        consumer.seek("prices", 0, first.offset)
        assert [record.offset for record in consumer] == LEFT


@pytest.mark.parametrize(("kind", "warnings"), [(RelayingConsumer, 0), (BrowsingConsumer, 1)])
def test_bridges_and_the_command_line_go_on(servers, caplog, kind, warnings):
    assert read(servers, 2, kind) == LEFT
    assert caplog.text.count("compaction has removed tombstones") == warnings
