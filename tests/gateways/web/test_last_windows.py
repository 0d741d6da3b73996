"""A key's last value is its newest window, for web pages and for a bridge's subscribers."""

import random

import pytest
from msgspec.structs import replace

from zbroker.client.producer.partitioner import partition_of
from zbroker.client.records import Record
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.data.bridge.zeromq.last_values import LastValues
from zbroker.formats import newest_windows
from zbroker.formats.row_versions import KEYS, ROW_HEADER, TOTALS, WINDOWS, as_row, newest_versions
from zbroker.formats.times import now_ms
from zbroker.shared.topics import DAY

pytestmark = [pytest.mark.slow, pytest.mark.keyless("a wall display has no key")]

PRESENT = {"from_": "last-values", "until": "latest"}
TONIGHT = now_ms() + DAY // 2


def window(day, value, key=b"tea", *, replaces=(), kind=WINDOWS, partition=0):
    """Returns a version of a day's row, or with None its withdrawal. Today is 0."""
    row, *replaced = (b"%d-%b" % (one, key) for one in (day, *replaces))
    record = Record("t", partition, 0, TONIGHT + day * DAY, key, None if value is None else b"%d" % value, ())
    if kind is None:
        return replace(record, headers=((ROW_HEADER, row),))
    return as_row(record, row, [row] if value is None else replaced, kind)


def send(producer, topic, *records):
    for one in records:
        producer.send(topic, one.value, one.key, one.partition, one.timestamp, one.headers).result()


def kept_by_bridge(records):
    job = BridgeRun(BridgeSettings(End("topic", "t"), End("pub", "ipc://x")), print, pytest.fail)
    kept = LastValues(job, admin=None)
    kept.remember(records)
    return sorted(int(record.value) for record in kept.records.values())


CASES = {
    "a late correction": ([window(0, 1), window(-7, 2)], [1]),
    "results of .to()": ([window(0, 1, kind=None), window(-7, 2, kind=None)], [1]),
    "an old window is withdrawn": ([window(-1, 1), window(0, 2), window(-1, None)], [2]),
    "the newest window is withdrawn": ([window(-1, 1), window(0, 2), window(-7, 3), window(0, None)], [1]),
    "a session grows backwards": ([window(0, 1), window(-1, 2, replaces=[0])], [2]),
    "a plain tombstone": ([window(-1, 1), window(0, 2), replace(window(-7, None), headers=())], []),
    "one row for each key": ([window(0, 1, kind=KEYS), window(-7, 2, kind=KEYS)], [2]),
    "totals": ([window(0, 1, kind=TOTALS), window(-7, 2, kind=TOTALS)], [2]),
}


@pytest.mark.parametrize(("records", "expected"), CASES.values(), ids=CASES)
def test_pages_and_subscribers_get_the_same_last_value(caller, producer, topic, records, expected):
    send(producer, topic, *records)
    assert caller.values(topic, **PRESENT) == kept_by_bridge(records) == expected


def test_last_values_are_the_newest_rows_of_the_table(caller, producer, topic):
    rng = random.Random(1)
    records = []
    for offset in range(80):
        day, other = rng.sample(range(-4, 1), 2)
        key = rng.choice([b"a", b"b", b"c"])
        record = window(day, rng.choice([None, offset, offset]), key, replaces=rng.choice([[], [other]]))
        records.append(replace(record, offset=offset))
        send(producer, topic, record)
        newest = {row.key: row.offset for row in sorted(newest_versions(records), key=lambda row: row.timestamp)}
        assert caller.values(topic, **PRESENT) == kept_by_bridge(records) == sorted(newest.values())


def test_a_further_page_has_no_older_window_of_a_key_that_was_sent(caller, producer, topic):
    send(producer, topic, window(0, 1), window(0, 2, b"rice"), window(-7, 3))
    page = caller.page(topic, limit=1, **PRESENT)
    send(producer, topic, window(0, 4, b"rice"))
    assert caller.values(topic, from_=page["next"], until="latest") == [2]


def test_a_deleted_record_hides_no_window(caller, admin, producer, topic):
    send(producer, topic, window(0, 1), window(-7, 2))
    assert caller.values(topic, **PRESENT) == [1]
    admin.delete_records(topic, 0, 1)
    assert caller.values(topic, **PRESENT) == [2]


def test_an_open_window_stays_the_newest_after_its_key_has_moved(caller, admin, producer, topic):
    topic += ".moved"
    admin.create_topic(topic, 2)
    key = next(key for key in (b"%d" % number for number in range(99)) if partition_of(key, 2) == 1)
    records = [window(0, 1, key), window(-7, 2, key, partition=1)]
    send(producer, topic, *records)
    assert caller.values(topic, **PRESENT)[-1:] == kept_by_bridge(records) == kept_by_bridge(records[::-1]) == [1]


@pytest.mark.parametrize(("limit", "value"), [("EARLIER_MAX", 1), ("EARLIER_BYTES_MAX", 0)])
def test_the_limits_forget_only_earlier_windows(monkeypatch, limit, value):
    monkeypatch.setattr(newest_windows, limit, value)
    records = [window(0, 1), window(-1, 2), window(-2, 3)]
    assert kept_by_bridge(records) == [1]
    assert kept_by_bridge([*records, window(0, None), window(-1, None)]) == []
