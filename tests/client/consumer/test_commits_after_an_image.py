"""A program that still has records from before their log was replaced."""

from __future__ import annotations

from itertools import islice

import pytest
from support.patience import PATIENCE
from support.sites import running_site

from zbroker import Admin, Consumer, Diverged, Producer
from zbroker.backup import backup, restore
from zbroker.testing.nodes import wait_for


def send(site, *values):
    with Producer(site.servers) as producer:
        for value in values:
            producer.send("t", value).result(PATIENCE)


def test_a_commit_of_a_lost_record_skips_no_new_record(tmp_path):
    with running_site(tmp_path) as site:
        with Admin(site.servers, PATIENCE) as admin:
            admin.create_topic("t")
        send(site, "kept")
        with Consumer(site.servers, "t", group="g", start="earliest", auto_commit=False) as consumer:
            assert consumer.poll(PATIENCE)
            consumer.commit()
            site.take_image()
            send(site, "lost")
            (lost,) = consumer.poll(PATIENCE)
            site.boot_image()
            send(site, "new")
            with pytest.raises(Diverged):
                consumer.poll(PATIENCE)
            for stale in (lost, {("t", 0): 2}):
                with pytest.raises(Diverged, match="would skip the new records at offsets 1 to 1"):
                    consumer.commit(stale)
            (new,) = consumer.poll(PATIENCE)
            consumer.commit(new)
            assert (new.value, consumer.committed()) == (b"new", {("t", 0): 2})
            consumer.seek("t", 0, 0)
            consumer.commit(new)


def test_a_commit_of_a_record_of_an_earlier_topic_skips_no_new_record(node):
    with Admin(node.servers, PATIENCE) as admin:
        admin.create_topic("t")
        send(node, "first", "second")
        with Consumer(node.servers, "t", group="g", start="earliest", auto_commit=False) as consumer:
            _, stale = islice(consumer, 2)
            admin.delete_topic("t")
            wait_for(lambda: not consumer.poll(0.05) and not consumer.position(), PATIENCE)
            admin.create_topic("t")
            send(node, "new")
            assert consumer.poll(PATIENCE)
            with pytest.raises(Diverged):
                consumer.commit(stale)


def test_a_record_from_before_a_restore_can_be_committed_if_the_backup_has_it(node, tmp_path):
    with Admin(node.servers, PATIENCE) as admin:
        admin.create_topic("t")
        send(node, "first", "saved")
        backup(node.servers, tmp_path / "backup")
        send(node, "lost")
        with Consumer(node.servers, "t", group="g", start="earliest", auto_commit=False) as consumer:
            _, saved, lost = islice(consumer, 3)
            admin.delete_topic("t")
            wait_for(lambda: not consumer.poll(0.05) and not consumer.position(), PATIENCE)
            restore(node.servers, tmp_path / "backup")
            assert [record.value for record in consumer.poll(PATIENCE, 1)] == [b"first"]
            with pytest.raises(Diverged):
                consumer.commit(lost)
            consumer.commit(saved)
            assert consumer.committed() == {("t", 0): 2}
