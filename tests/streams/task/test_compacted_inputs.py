"""Inputs that are compacted while an app reads them."""

from __future__ import annotations

import msgspec
import pytest
from streams.apps import skip

from zbroker import AppFailed
from zbroker.protocol import messages
from zbroker.protocol.batch import read_header
from zbroker.protocol.chunks import Batch
from zbroker.protocol.compacted_batch import encode_remaining
from zbroker.streams import App


def test_a_run_with_until_end_finds_a_key_of_a_table_that_is_replaced_behind_its_end(monkeypatch):
    app = App("app")
    app.stream("in").join(app.table("users", str), how="left").map(list).to("out")
    test = app.simulate()
    test.send("users", "ann", "u", run=False)
    test.send("in", 1, "u", run=False)
    handle = test.broker.handle
    (log,) = test.broker.logs["users"]

    def handle_after_compaction(message, body, on_reply):
        if not isinstance(message, messages.Fetch) or message.topic != "users":
            handle(message, body, on_reply)
            return
        if log.end == 1:
            test.send("users", "anna", "u", run=False)
            emptied = encode_remaining(log.batches[0].header, [None])
            log.batches[0] = Batch(emptied, 0, read_header(emptied))
        handle(message, body, lambda reply, chunk: on_reply(msgspec.structs.replace(reply, compacted_below=2), chunk))

    monkeypatch.setattr(test.broker, "handle", handle_after_compaction)
    test.finish()
    assert [record.value for record in test.read("out")] == [[1, "anna"]]


def remove_tombstones(monkeypatch, test, below):
    handle = test.broker.handle

    def handle_after_compaction(message, body, on_reply):
        def on_fetched(reply, chunk):
            on_reply(msgspec.structs.replace(reply, tombstones_removed_below=below), chunk)

        is_input = isinstance(message, messages.Fetch) and message.topic == "in"
        handle(message, body, on_fetched if is_input else on_reply)

    monkeypatch.setattr(test.broker, "handle", handle_after_compaction)


def away(read, **options):
    """Returns an app that has read offset 0, and not offset 1."""
    app = App("app", **options)
    read(app).map(str).to("out")
    test = app.simulate()
    test.send("in", 1, "a")
    test.advance("1m")
    test.manager.close()
    test.send("in", 2, "b", run=False)
    return test


def come_back(test):
    test.crash()
    test.advance("1m")


@pytest.mark.parametrize(
    "read",
    [lambda app: app.stream("in", int | None), lambda app: app.stream("other").join(app.table("in", int))],
    ids=["stream", "table"],
)
def test_an_app_stops_if_it_has_missed_tombstones_until_they_are_skipped(monkeypatch, read):
    test = away(read)
    remove_tombstones(monkeypatch, test, below=5)
    with pytest.raises(AppFailed, match=r"removed tombstones of in/0 .*--afresh"):
        come_back(test)
    skip(test)
    test.run()
    come_back(test)
    assert [task.progress.positions[name].offset for task in test.manager.tasks.values()
            for name in task.progress.positions if name.startswith("in/")] == [2]  # fmt: skip


@pytest.mark.parametrize(
    ("kind", "below", "options", "warnings"),
    [(int | None, 1, {}, 0), (int, 2, {}, 0), (int | None, 2, {"on_out_of_range": "earliest"}, 1)],
    ids=["none missed", "none wanted", "given up"],
)
def test_an_app_goes_on_if_it_needs_no_removed_tombstone(monkeypatch, kind, below, options, warnings):
    test = away(lambda app: app.stream("in", kind), **options)
    remove_tombstones(monkeypatch, test, below)
    come_back(test)
    assert len(test.read("out")) == 2
    assert sum("removed tombstones of in/0" in sentence for sentence in test.warnings) == warnings


def test_tombstones_that_were_gone_before_the_first_record_stop_no_restarted_app(monkeypatch):
    app = App("app")
    app.stream("in", int | None).to("out")
    test = app.simulate()
    test.manager.close()
    remove_tombstones(monkeypatch, test, below=9)
    test.crash()
    for number in range(2):
        test.send("in", number, "a")
        come_back(test)
    assert len(test.read("out")) == 2
