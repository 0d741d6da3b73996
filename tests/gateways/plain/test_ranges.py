"""`consume` with `from=` and `until=`."""

# ruff: noqa: F811

from __future__ import annotations

import pytest
from gateways.plain.callers import admin, ann, connect, forged, node, topic  # noqa: F401

from zbroker import Producer
from zbroker.formats.times import now_ms
from zbroker.gateways.plain.tokens import Cursor, Range, parse_token

pytestmark = pytest.mark.processes
ZERO = now_ms() - 3_600_000


def write(caller, topic, *minutes):
    """Writes each number to partition 0, with a timestamp of so many minutes after `ZERO`."""
    rows = [(str(ZERO + minute * 60_000), "d", str(minute), "") for minute in minutes]
    caller.token("produce", caller.token("ticket", topic, "form=long"), *(frame for row in rows for frame in row))


def at(minute):
    return ZERO + minute * 60_000


def test_a_range_has_its_records_and_then_ends(ann, topic):
    write(ann, topic, 0, 10, 20, 30, 15)  # the last is a late upload
    expected = {
        ("until=latest", "max=2"): [0, 10, 20, 30, 15],
        (f"from={at(10)}", f"until={at(30)}"): [10, 20, 15],
        ("from=-2h", f"until={at(10)}"): [0],
        ("from=1", "until=3"): [10, 20],
        ("from=3", "until=1000"): [30, 15],
        ("from=latest", "until=latest"): [],
        ("until=earliest",): [],
    }
    cursors = {options: ann.token("consume", topic, *options) for options in expected}
    write(ann, topic, 5)
    assert {options: list(map(int, ann.drain(cursor))) for options, cursor in cursors.items()} == expected


@pytest.mark.parametrize("in_group", [False, True])
@pytest.mark.parametrize("start", [1, at(5)], ids=["offset", "time"])
def test_a_reader_without_an_end_starts_anywhere(ann, topic, start, in_group):
    write(ann, topic, 0, 10)
    cursor = ann.token("consume", topic, f"from={start}", *[f"group={topic}"] * in_group)
    write(ann, topic, 20)
    assert ann.read(cursor, 2)[1] == [b"10", b"20"]


def test_seconds_do_not_pass_for_an_offset(ann, topic):
    for options in [f"from={ZERO // 1000}"], [f"until={ZERO // 1000}"], ["from=9", f"group={topic}"]:
        status, code, sentence = ann.ask("consume", topic, *options)
        assert (status, code, b"TIMESTAMP in ms" in sentence) == (b"error", b"invalid_request", True)


def test_only_a_start_that_has_expired_is_reported(ann, admin, topic):
    write(ann, topic, 0)
    write(ann, topic, 10, 20)
    admin.delete_records(topic, 0, 1)
    status, cursor, code, _ = ann.ask("consume", topic, "from=-2h", "until=latest")
    assert (status, code, ann.drain(cursor)) == (b"warning", b"deleted", [b"10", b"20"])
    assert ann.drain(ann.token("consume", topic, "until=latest")) == [b"10", b"20"]
    assert ann.drain(ann.token("consume", topic, f"from={at(15)}", "until=latest")) == [b"20"]


def test_a_range_waits_only_for_a_transaction_that_holds_back_its_records(ann, node, topic):
    write(ann, topic, 0)
    with Producer(node.servers, key=node.key, transactional_id=topic) as producer, producer.transaction() as tx:
        tx.send(topic, b"open", key=b"d")
        producer.flush()
        write(ann, topic, 20)
        assert ann.drain(ann.token("consume", topic, f"until={at(10)}")) == [b"0"]
        cursors = [ann.token("consume", topic, f"until={until}") for until in (at(30), "latest")]
    assert [ann.drain(cursor) for cursor in cursors] == [[b"0", b"20"], [b"0", b"open", b"20"]]


def test_a_range_ends_although_the_log_has_lost_its_tail(ann, topic):
    write(ann, topic, 0)
    cursor = ann.token("consume", topic, "until=latest")
    found = parse_token(cursor, Cursor).range
    assert ann.drain(forged(cursor, Cursor, range=Range({0: 9}, found.since, found.until))) == [b"0"]


def test_a_range_does_not_go_on_in_another_topic(ann, topic):
    write(ann, topic, 0)
    cursor = forged(ann.token("consume", topic, "until=latest"), Cursor, topic_id="former")
    assert ann.ask("fetch", cursor)[:2] == [b"error", b"invalid_request"]
