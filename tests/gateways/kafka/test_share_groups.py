"""Share groups are queues: with librdkafka, and with requests as a test spells them."""

import pytest
from confluent_kafka import AcknowledgeType
from gateways.kafka.kafka_clients import NOW, RawShare, batch, own_configs, set_configs, share_consumer
from support.patience import PATIENCE

from zbroker import Producer, QueueWorker
from zbroker.gateways.kafka.apis.configs import GROUP
from zbroker.gateways.kafka.errors import Code
from zbroker.gateways.kafka.share_session import ACCEPT, CLOSE, RELEASE, RENEW
from zbroker.testing.nodes import wait_for


def counts(admin, name):
    found = admin.describe_queue(name)
    return found.waiting + found.delayed, found.leased, found.dead


def beat(client, name, epoch=1, *topics):
    fields = {"group_id": name, "member_id": "m", "member_epoch": epoch}
    return client.ask("ShareGroupHeartbeat", subscribed_topic_names=list(topics) or None, **fields)


def assigned(reply):
    return {topic.topic_id: topic.partitions for topic in reply.assignment.topic_partitions}


@pytest.fixture
def queue(admin, raw, topic):
    """Has the topic's name, and three jobs."""
    admin.declare_queue(topic, topic, backoff="0s", lease="10m")
    assert raw.produce(topic, batch(b"a", b"b", b"c")).error_code == 0
    return topic


def test_librdkafka_accepts_releases_and_rejects(node, admin, raw, topic):
    configs = {"share.auto.offset.reset": "earliest", "share.delivery.count.limit": "2"}
    assert set_configs(raw, topic, configs, GROUP) == 0
    with Producer(node.servers) as producer:
        for number, kind in enumerate(["ACCEPT", "RELEASE", "REJECT"]):
            producer.send(topic, kind, key=b"k", headers=[("h", b"1")], partition=number % 2, timestamp=NOW)
    seen = []

    def works():
        for record in consumer.poll(0.1):
            assert (record.key(), record.headers(), record.timestamp()) == (b"k", [("h", b"1")], (1, NOW))
            seen.append((record.value().decode(), record.delivery_count()))
            consumer.acknowledge(record, AcknowledgeType[record.value().decode()])
        assert not any(consumer.commit_sync().values())
        return len(seen) >= 4

    with share_consumer(node.kafka, node.key, topic, topic) as consumer:
        wait_for(works, PATIENCE)
    assert sorted(seen) == [("ACCEPT", 1), ("REJECT", 1), ("RELEASE", 1), ("RELEASE", 2)]
    assert counts(admin, topic) == (0, 0, 2)
    assert sorted((job.partition, job.offset, job.error) for job in admin.jobs(topic)) == [
        (0, 1, "rejected by a share consumer"),
        (1, 0, "released by a share consumer"),
    ]


def test_a_worker_and_a_share_consumer_have_one_queue(node, admin, raw, queue):
    share = RawShare(raw, queue, queue)
    assert share.take(2) == {0: 1, 1: 1}
    with QueueWorker(node.servers, queue=queue) as worker:
        (job,) = worker.take(PATIENCE, 10)
        assert job.value == b"c"
        job.retry()
        worker.flush()
        assert share.take(1) == {2: 2}
        assert share.acknowledge({0: ACCEPT, 1: RELEASE, 2: ACCEPT}) == 0
        (job,) = worker.take(PATIENCE, 10)
        assert (job.value, job.attempt) == (b"b", 2)
        job.ack()
        worker.flush()
    assert counts(admin, queue) == (0, 0, 0)


def test_closing_costs_no_attempt_and_a_broken_connection_one(admin, connect, queue):
    first, second, third = (RawShare(connect(), queue, queue) for _ in range(3))
    first.take(3)
    assert first.acknowledge({0: ACCEPT}, share_session_epoch=CLOSE) == 0
    assert (counts(admin, queue), first.fetch().error_code) == ((2, 0, 0), Code.SHARE_SESSION_NOT_FOUND)
    assert second.take(2) == {1: 1, 2: 1}
    second.send("ShareFetch", max_records=1, max_wait_ms=600_000)
    second.client.close()
    assert third.take(2) == {1: 2, 2: 2}


def test_a_record_that_kills_its_consumers_dies_alone(admin, connect, raw, topic):
    admin.declare_queue(topic, topic, backoff="0s", lease="10m", attempts=4)
    raw.produce(topic, batch(*[b""] * 5))

    def consumes():
        with connect() as client:
            share = RawShare(client, topic, topic)
            runs = [
                run for each in share.fetch(max_wait_ms=50).responses for run in each.partitions[0].acquired_records
            ]
            offsets = [offset for run in runs for offset in range(run.first_offset, run.last_offset + 1)]
            if 2 not in offsets:
                assert share.acknowledge(dict.fromkeys(offsets, ACCEPT), share_session_epoch=CLOSE) == 0
        return counts(admin, topic)[:2] == (0, 0)

    wait_for(consumes, PATIENCE)
    assert [job.offset for job in admin.jobs(topic)] == [2]


def test_a_silent_consumer_loses_its_records(admin, connect, queue):
    admin.declare_queue(queue, lease="1s")
    silent, other = RawShare(connect(), queue, queue), RawShare(connect(), queue, queue)
    assert silent.take(1) == {0: 1}
    wait_for(lambda: counts(admin, queue) == (3, 0, 0), PATIENCE)
    assert other.take(1) == {0: 2}
    assert silent.acknowledge({0: RENEW}, is_renew_ack=True) == Code.INVALID_RECORD_STATE


def test_a_session_gets_records_of_its_partitions_only(raw, queue):
    raw.send_produce(queue, batch(b"d"), batch(b"e"))
    raw.receive()
    share = RawShare(raw, queue, queue, 1)
    assert share.take(1) == {0: 1}
    (topic,) = share.fetch().responses
    assert [(each.partition_index, each.acquired_records) for each in topic.partitions] == [(1, [])]
    forgotten = [{"topic_id": topic.topic_id, "partitions": [1]}]
    assert share.acknowledge({0: RELEASE}) == 0
    assert share.fetch(max_bytes=0).responses[0].partitions[0].acquired_records == []
    assert share.fetch(topics=[], forgotten_topics_data=forgotten, max_wait_ms=50).responses == []
    assert share.take(1) == {0: 2}


def test_more_records_are_released_at_once_than_one_request_to_a_node_takes(admin, raw, queue):
    raw.produce(queue, batch(*[b""] * 247))
    share = RawShare(raw, queue, queue)
    assert share.acknowledge(dict.fromkeys(sorted(share.take(250)), RELEASE)) == 0
    assert share.take(250) == dict.fromkeys(range(250), 2)


def test_the_first_member_declares_the_queue_as_kafka_behaves(admin, raw, topic):
    raw.produce(topic, batch(b"before"))
    assert list(assigned(beat(raw, topic, 0, topic, f"{topic}-later")).values()) == [[0, 1]]
    found = admin.describe_queue(topic)
    assert [found.settings[name] for name in ("start", "backoff", "hold_retention")] == ["latest", "0ms", "no"]
    raw.produce(topic, batch(b"after"))
    assert RawShare(raw, topic, topic).take(1) == {1: 1}


def test_an_assignment_follows_the_topics_and_leaves_the_settings(admin, connect, raw, queue):
    before = admin.describe_queue(queue).settings
    beat(raw, queue, 0, queue, f"{queue}-later")
    assert beat(raw, queue).assignment is None
    later = admin.create_topic(f"{queue}-later", partitions=1)
    assert assigned(wait_for(lambda: (reply := beat(raw, queue)).assignment and reply, PATIENCE))[later.id] == [0]
    found = admin.describe_queue(queue)
    assert (list(found.topics), found.settings) == ([queue, later.name], before)
    assert beat(connect(), queue).error_code == Code.UNKNOWN_MEMBER_ID
    assert assigned(beat(connect(), queue, 1, later.name)) == {later.id: [0]}


def test_a_deleted_topic_does_not_hold_up_the_others(admin, raw, queue):
    other = admin.create_topic(f"{queue}-other", partitions=1)
    admin.declare_queue(queue, other.name)
    share = RawShare(raw, queue, queue)
    assert share.fetch(topics=[{"topic_id": other.id, "partitions": [{}]}]).error_code == 0
    admin.delete_topic(other.name)
    assert share.take(3) == {0: 1, 1: 1, 2: 1}


def test_members_do_not_revive_a_deleted_queue(admin, raw, queue):
    beat(raw, queue, 0, queue)
    admin.delete_queue(queue)
    assert beat(raw, queue, 1, queue).error_code == Code.GROUP_ID_NOT_FOUND
    assert RawShare(raw, queue, queue).fetch().error_code == Code.GROUP_ID_NOT_FOUND
    assert queue not in [each.name for each in admin.queues()]


def test_a_groups_configs_are_its_queues_settings(admin, raw, name):
    configs = {"share.record.lock.duration.ms": "90000", "share.delivery.count.limit": "9"}
    assert set_configs(raw, name, configs, GROUP, validate_only=True) == 0
    for wrong in (
        {"share.isolation.level": "read_uncommitted"},
        {"share.auto.offset.reset": "by_duration:PT1H"},
        {"share.record.lock.duration.ms": "999"},
        {"consumer.session.timeout.ms": "50000"},
    ):
        assert set_configs(raw, name, configs | wrong, GROUP) == Code.INVALID_CONFIG
    assert (own_configs(raw, name, GROUP), name in [each.name for each in admin.queues()]) == ({}, False)
    assert set_configs(raw, name, configs | {"share.isolation.level": "read_committed"}, GROUP) == 0
    assert own_configs(raw, name, GROUP) == configs
    assert set_configs(raw, name, {"share.record.lock.duration.ms": None}, GROUP) == 0
    settings = admin.describe_queue(name).settings
    assert (settings["lease"], int(settings["attempts"]), settings["start"]) == ("30s", 9, "latest")
