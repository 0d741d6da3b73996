"""A quiet partition ends in the MQTT server's fence. No reader may lag behind it, count it, or take it for a loss.

`test_all_ways` has fences among the records of every way out.
"""

from __future__ import annotations

import time

import confluent_kafka
import pytest
from gateways.kafka.kafka_clients import member, pythonic, take
from kafka import KafkaConsumer, TopicPartition
from records.setting import Setting
from records.test_all_ways import servers  # noqa: F401  (a fixture)
from support.bridges import values
from support.fences import store_fence
from support.inboxes import Webhook
from support.patience import PATIENCE

import zbroker
from zbroker import Consumer, KeyValueTable, Producer
from zbroker.backup import backup, restore
from zbroker.streams import App
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.long

VALUES = [b"1", b"2"]
END = 6
"""The records have the offsets 1 and 3."""


@pytest.fixture
def setting(servers, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.chdir(tmp_path)
    return Setting(*servers, tmp_path, plant=None)


@pytest.fixture
def topic(setting):
    name = setting.admin.create_topic(setting.new_name()).name
    setting.admin.set_schema(name, {"type": "number"})
    with Producer(setting.servers) as producer:
        for value in VALUES:
            store_fence(setting.servers, name)
            producer.send(name, value, b"oven" + value).result(PATIENCE)
    assert [store_fence(setting.servers, name) for _ in range(2)] == [END - 2, END - 1]
    return name


def wait_until_at_end(setting, group, end=END, step=lambda: None):
    def is_at_end():
        step()
        groups = [one.name for one in setting.admin.groups()]
        return group in groups and [one.offset for one in setting.admin.describe_group(group).offsets] == [end]

    wait_for(is_at_end, PATIENCE, f"the group to commit {end}")


def test_a_running_consumer_commits_past_a_new_fence(setting, topic):
    found = []
    with Consumer(setting.servers, topic, group=topic, start="earliest") as consumer:

        def step():
            found.extend(record.value for record in consumer.poll(0.05))
            consumer.commit()

        wait_until_at_end(setting, topic, END, step)
        wait_until_at_end(setting, topic, store_fence(setting.servers, topic) + 1, step)
    assert found == VALUES


def test_kafkas_clients_reach_the_end(setting, topic):
    with member(setting.node.kafka, setting.node.key, topic, topic) as consumer:
        assert [message.value() for message in take(consumer, 2)] == VALUES
        place = [confluent_kafka.TopicPartition(topic, 0)]
        wait_for(lambda: consumer.poll(0.05) is None and consumer.position(place)[0].offset == END, PATIENCE)
        consumer.commit(asynchronous=False)
    wait_until_at_end(setting, topic)

    consumer = KafkaConsumer(auto_offset_reset="earliest", **pythonic(setting.node.kafka, setting.node.key))
    found = []

    def is_at_end():
        found.extend(record.value for records in consumer.poll(50).values() for record in records)
        return consumer.position(TopicPartition(topic, 0)) == END

    try:
        consumer.assign([TopicPartition(topic, 0)])
        wait_for(is_at_end, PATIENCE)
    finally:
        consumer.close()
    assert found == VALUES


def test_a_member_on_the_plain_port_commits_past_the_fence(setting, topic):
    reply = setting.ask_plain_port("consume", topic, "from=earliest", f"group={topic}")
    found = []

    def fetch():
        reply[:] = setting.ask_plain_port("fetch", reply[1])
        assert reply[0] == b"ok", reply
        found.extend(reply[4::3])

    wait_until_at_end(setting, topic, END, fetch)
    setting.ask_plain_port("leave", reply[1])
    assert found == VALUES


def test_an_app_and_the_bridges_end_without_lag(setting, topic):
    results = setting.admin.create_topic(setting.new_name()).name
    app = App(topic, tasks=1)
    app.stream(topic, int).to(results)
    app.run(setting.servers, until_end=True)
    assert values(setting.servers, results) == VALUES

    for sink in ([f"topic:{results}"], ["parquet:archive"], ["sql:sqlite:///plant.db", "--table", "readings"]):
        group = setting.new_name()
        said = setting.run("bridge", f"topic:{topic}", *sink, "--group", group, "--from=earliest", "--until-end").said
        assert "warning" not in said
        assert setting.admin.describe_group(group).lag == 0, sink
    with setting.warnings() as warnings:
        for archive in ("", "archive"):
            result = zbroker.query(f"select count(*) from {topic}", servers=setting.servers, archive=archive)
            assert result.fetchall() == [(2,)]
    assert warnings == []


def test_the_last_records_are_found_behind_fences(setting, topic):
    shown = setting.run("consume", topic, "--last", "1", "--until-end")
    assert (shown.output, shown.said) == (b"2\n", "")
    page = setting.request(f"/topics/{topic}/records", last=2).json
    assert ([record["offset"] for record in page["records"]], page["gaps"]) == ([1, 3], [])
    with setting.visitor.records(topic) as events:
        shown = events.page()
    assert [row["offset"] for row in shown["rows"]] == ["3", "1"]
    assert "event: note" not in events.text


def test_a_search_by_time_does_not_end_at_a_fence(setting, topic):
    later = int(time.time() * 1000) + 1000
    with Producer(setting.servers) as producer:
        producer.send(topic, b"3", timestamp=later)
    assert setting.admin.offsets(topic, ("time", later)) == {0: END}


def test_a_backup_counts_only_records_and_keeps_the_offsets(setting, topic):
    report = backup(setting.servers, "saved", [topic])
    assert (report.records, report.problems, report.notes) == (2, [], [])
    setting.admin.delete_topic(topic)
    restore(setting.servers, "saved", [topic])
    assert (values(setting.servers, topic), setting.admin.offsets(topic)) == (VALUES, {0: END})


def test_a_formerly_routed_topic_can_become_a_table(setting, topic):
    setting.admin.alter_topic(topic, cleanup="compact")
    with KeyValueTable(setting.servers, topic, request_timeout=PATIENCE) as table:
        table.create("oven3", "3")
        assert [table.get(f"oven{number}").value for number in (1, 2, 3)] == [*VALUES, b"3"]


def test_a_fence_is_neither_an_alarm_nor_the_end_of_a_silence(setting):
    topic = setting.admin.create_topic(setting.new_name()).name
    with Webhook() as webhook:
        notify = setting.start(
            "notify", webhook.url, "--silent", f"{topic}=1s", "--after", "1s", "--topic", topic, "--group", topic
        )
        try:
            wait_for(lambda: store_fence(setting.servers, topic) and webhook.messages, PATIENCE, "the silence")
            wait_until_at_end(setting, topic, store_fence(setting.servers, topic) + 1)
        finally:
            notify.process.terminate()
        assert notify.wait() == 0, notify.said
    (message,) = webhook.messages
    assert f"{topic} has had no record at all" in message.body
