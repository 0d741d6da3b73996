"""For a stream app, a restored input is the same topic."""

from __future__ import annotations

import contextlib
import random

import pytest
from backup.sales import Sales

from zbroker import Admin, AppFailed, Consumer, InvalidApp, TopicChanged, UnknownTopic
from zbroker.protocol.messages import Ancestor, Topic
from zbroker.streams.admin import AppAdmin
from zbroker.streams.task.progress import Position
from zbroker.streams.task.restored_inputs import carry_position
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        yield node.servers


@pytest.fixture
def sales(servers, tmp_path):
    return Sales(servers, tmp_path)


def test_each_record_is_read_once_through_any_series_of_restores():
    for seed in range(300):
        chance = random.Random(seed)
        topic, log, backups, read = Topic(name="t", topic_id="first"), [], [], []
        position = Position("t", "first", 0, 0)
        for step in range(40):
            action = chance.choice(["write", "write", "read", "save", "restore"])
            if action == "write":
                log = [*log, step]
            elif action == "save":
                backups.append(((*topic.ancestors, Ancestor(topic.topic_id, end_offsets=(len(log),))), log))
            elif action == "restore" and backups:
                ancestors, log = chance.choice(backups)
                topic = Topic(name="t", topic_id=str(step), ancestors=ancestors)
            elif action == "read":
                position = carry_position(position, topic)
                assert position.topic_id == topic.topic_id
                assert log[position.offset :] == [record for record in log if record not in read], seed
                end = chance.randint(position.offset, len(log))
                read += log[position.offset : end]
                position.offset = end


def test_an_offset_is_not_trusted_if_the_end_of_the_backup_is_unknown():
    position = Position("t", "old", 0, 5)
    assert carry_position(position, Topic(name="t", topic_id="new", restored_from="old")) == position


def test_an_app_goes_on_at_its_offset(sales, caplog):
    sales.run("aa")
    sales.sell("a")
    sales.back_up()
    sales.restore(sales.input)
    with AppAdmin(sales.servers) as admin:
        assert sum(task.lag for task in admin.describe_app(sales.name).tasks) == 1
    assert sales.run("a") == {"a": 4}
    assert "restore" not in caplog.text


def test_an_app_that_was_beyond_the_backup_keeps_its_totals_and_misses_no_new_record(sales, caplog):
    sales.run("aa")
    sales.back_up()
    sales.run("bb")
    sales.restore(sales.input)
    assert sales.run("ccc") == {"a": 2, "b": 2, "c": 3}
    sales.restore(sales.input)
    assert sales.run("d") == {"a": 2, "b": 2, "c": 3, "d": 1}
    for last in (3, 4):
        assert caplog.text.count(f"restored from a backup without offsets 2 to {last},") == 1
    sales.afresh()
    assert sales.run() == {"a": 2, "d": 1}


def test_a_running_app_goes_on(sales, caplog):
    sales.run("aa")
    with sales.app().started(sales.servers):
        sales.back_up()
        sales.sell("bb")
        wait_for(lambda: sales.rows() == {"a": 2, "b": 2}, 30)
        sales.restore(sales.input)
        sales.sell("ccc")
        wait_for(lambda: sales.rows() == {"a": 2, "b": 2, "c": 3}, 30)
    assert "restored from a backup without offsets 2 to 3," in caplog.text


def test_an_input_is_restored_alone_right_after_a_restore_of_everything(sales):
    sales.run("aa")
    sales.back_up()
    sales.restore()
    sales.restore(sales.input)
    assert sales.run("a") == {"a": 3}


def test_a_partition_that_is_newer_than_the_backup_is_reported(sales, caplog):
    sales.run("a")
    sales.back_up()
    with Admin(sales.servers) as admin:
        admin.alter_topic(sales.input, partitions=2)
    sales.sell("b", partition=1)
    sales.run()
    sales.restore(sales.input)
    assert sales.run("a") == {"a": 2, "b": 1}
    assert f"{sales.input}/1 was restored from a backup without offsets 0 to 0" in caplog.text


def test_a_partition_that_a_newer_backup_brings_back_is_not_counted_again(sales):
    sales.run("a")
    sales.back_up()
    older = sales.saved
    with Admin(sales.servers) as admin:
        admin.alter_topic(sales.input, partitions=2)
    sales.sell("b", partition=1)
    sales.run()
    sales.sell("c", partition=1)
    sales.back_up()
    for saved in (older, older, sales.saved):
        sales.saved = saved
        sales.restore(sales.input)
        sales.run()
    assert sales.rows() == {"a": 1, "b": 1, "c": 1}


@pytest.mark.parametrize("begins_after_a_restore", [False, True])
def test_afresh_begins_where_the_app_began(sales, begins_after_a_restore):
    sales.sell("aa")
    sales.back_up()
    if begins_after_a_restore:
        sales.restore(sales.input)
    sales.run(start="latest")
    sales.restore(sales.input)
    sales.sell("b")
    sales.afresh()
    assert sales.run(start="latest") == {"b": 1}


def test_afresh_knows_that_a_restored_input_has_expired(sales):
    sales.run("aa")
    with Admin(sales.servers) as admin:
        admin.delete_records(sales.input, 0, 1)
    sales.back_up()
    sales.restore(sales.input)
    with pytest.raises(InvalidApp, match="has processed are gone"):
        sales.afresh()


def test_a_backup_of_an_unrelated_topic_stops_the_app(sales):
    sales.sell("aa")
    sales.back_up()
    with Admin(sales.servers) as admin:
        admin.delete_topic(sales.input)
        admin.create_topic(sales.input)
    sales.run("b")
    sales.restore(sales.input)
    with pytest.raises(AppFailed, match="was restored, and nothing shows"):
        sales.run()


def test_running_totals_are_not_written_again(sales):
    sales.run("ab")
    for _ in range(2):
        sales.back_up()
        sales.restore()
        sales.run()
        assert len(sales.results()) == 2


def test_a_table_that_is_restored_alone_gets_its_newer_totals_again(sales):
    sales.run("a")
    sales.back_up()
    sales.restore()
    sales.run("ab")
    sales.restore(sales.output)
    assert sales.run() == {"a": 2, "b": 1}


def test_a_consumer_names_the_restore(sales):
    sales.sell("a")
    sales.back_up()
    with Consumer(sales.servers, sales.input, start="earliest") as consumer:
        wait_for(lambda: consumer.poll(0.1), 30)
        sales.restore(sales.input)

        def poll():
            with contextlib.suppress(UnknownTopic):
                return consumer.poll(0.1)

        with pytest.raises(TopicChanged, match="was restored from a backup"):
            wait_for(poll, 30)
