"""Inputs that are compacted while an app reads them."""

from __future__ import annotations

import msgspec
import pytest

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


@pytest.mark.parametrize(
    ("read", "removed_below", "warnings"),
    [
        (lambda app: app.stream("in", int | None), 2, 1),
        (lambda app: app.stream("other").join(app.table("in", int)), 2, 1),
        (lambda app: app.stream("in", int | None), 1, 0),
        (lambda app: app.stream("in", int), 2, 0),
    ],
    ids=["stream", "table", "none missed", "none wanted"],
)
def test_an_app_says_if_tombstones_were_removed_while_it_was_away(monkeypatch, read, removed_below, warnings):
    app = App("app")
    read(app).map(str).to("out")
    test = app.simulate()
    test.send("in", 1, "a")
    test.advance("1m")
    test.manager.close()
    test.send("in", 2, "b", run=False)
    handle = test.broker.handle

    def handle_after_compaction(message, body, on_reply):
        def on_fetched(reply, chunk):
            on_reply(msgspec.structs.replace(reply, tombstones_removed_below=removed_below), chunk)

        is_input = isinstance(message, messages.Fetch) and message.topic == "in"
        handle(message, body, on_fetched if is_input else on_reply)

    monkeypatch.setattr(test.broker, "handle", handle_after_compaction)
    test.crash()
    test.advance("1m")
    assert sum("keys that were deleted from in/0" in sentence for sentence in test.warnings) == warnings
