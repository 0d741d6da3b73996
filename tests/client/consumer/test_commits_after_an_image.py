"""A program that still has records from before an old disk image was put back."""

from __future__ import annotations

import pytest
from support.patience import PATIENCE
from support.sites import running_site

from zbroker import Admin, Consumer, Diverged, Producer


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
