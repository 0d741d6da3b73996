"""Tables whose topic is created again, restored, or comes back from an old disk image."""

from __future__ import annotations

import threading

import pytest
from support.patience import PATIENCE
from support.sites import running_site, without_clock

from zbroker import Admin, Conflict, KeyValueTable
from zbroker.testing.nodes import wait_for


@pytest.fixture
def site(tmp_path, monkeypatch):
    without_clock(tmp_path, monkeypatch)
    with running_site(tmp_path) as site:
        create(site)
        yield site


def create(site):
    with Admin(site.servers, PATIENCE) as admin:
        admin.create_topic("config", partitions=1, cleanup="compact")


def put(site, *keys):
    with KeyValueTable(site.servers, "config", request_timeout=PATIENCE) as table:
        for key in keys:
            table.put(key, "on")


@pytest.fixture
def table(site):
    with KeyValueTable(site.servers, "config", request_timeout=5) as table:
        yield table


@pytest.fixture
def seen(table):
    """The keys that a watch has yielded; a deleted key with a minus."""
    seen = []

    def follow(changes):
        for record in changes:
            seen.append(("-" if record.value is None else "") + record.key.decode())

    thread = threading.Thread(target=follow, args=(table.watch(),))
    thread.start()
    yield seen
    table.close()
    thread.join()


def test_a_watch_waits_for_its_deleted_topic(site, seen, caplog):
    put(site, "old")
    wait_for(lambda: seen, PATIENCE)
    with Admin(site.servers, PATIENCE) as admin:
        admin.delete_topic("config")
    wait_for(lambda: "there is no topic 'config'" in caplog.text, PATIENCE)
    create(site)
    put(site, "new")
    wait_for(lambda: "new" in seen, PATIENCE)
    assert seen == ["old", "-old", "new"]


@pytest.mark.parametrize("event", ["restore", "boot_image"])
def test_a_watch_and_a_reader_see_only_the_differences_after_a_loss(event, site, table, seen, caplog):
    put(site, "kept")
    site.back_up()
    site.take_image()
    put(site, "lost")
    wait_for(lambda: "lost" in seen, PATIENCE)
    assert table.get("lost") is not None
    getattr(site, event)()
    put(site, "new")  # at the offset of the lost record
    wait_for(lambda: "new" in seen, PATIENCE)
    assert seen == ["kept", "lost", "-lost", "new"]
    assert list(table.items()) == [b"kept", b"new"]
    wait_for(lambda: "may have older values" in caplog.text, PATIENCE)


def test_a_revision_from_before_a_loss_conflicts_until_the_key_is_read_again(site, table):
    site.take_image()
    table.put("read", "old")
    table.put("unread", "old")
    revisions = {record.key: record.offset for record in table.records()}
    revisions[b"written"] = table.put("written", "old")
    site.boot_image()
    assert table.get("another") is None
    put(site, "read", "unread", "written")
    for key in [b"unread", b"written"] * 2:
        with pytest.raises(Conflict, match="get the key again"):
            table.put(key, "mine", expected=revisions[key])
    assert table.get("read").offset == revisions[b"read"]
    table.put("read", "mine", expected=revisions[b"read"])
    assert table.items() == {b"read": b"mine", b"unread": b"on", b"written": b"on"}
