"""What queries, replays and deletions say about missing records."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace
from support.archives import data_files
from support.bridges import fill, wait_for_position
from support.unreadable import store_undecodable

from zbroker import Producer, ServersUnreachable
from zbroker.cli.root import cli
from zbroker.client import expiry
from zbroker.data.archive.files import naming_time
from zbroker.data.queries import topic_table

MARCH_3 = 1_772_496_000_000
DAY = 86_400_000


def day(number):
    return datetime(2026, 3, 3 + number, tzinfo=UTC)


def record_days(archive, first, end):
    archive.record(first, end, timestamps=[MARCH_3 + number * DAY for number in range(first, end)])


def basis(archive, /, sql="select sum(n) from T", **options):
    found = []
    archive.query(sql, on_basis=found.append, time_zone="UTC", **options)
    return found[0]


def test_a_gap_concerns_only_its_period(archive, topic, admin, run):
    for first in (0, 4, 8):
        record_days(archive, first, first + 4)
        archive.catch_up()
    data_files(archive.folder)[1].unlink()
    assert archive.numbers() == list(range(12))
    admin.delete_records(topic, 0, 6)
    assert basis(archive).topics[0].gaps == ((0, 1, range(4, 6), "no_file"),)
    assert basis(archive, until=day(3)).notes == basis(archive, start=day(7)).notes == ()
    assert basis(archive, "from T where _timestamp::date = '2026-03-14'").notes == ()
    for where, has_gap in {
        "::date = '2026-03-10'": False,
        "::date > '2026-03-09'": False,
        " < '2026-03-06'": False,
        "::date <= '2026-03-06'": True,
        "::date < timestamp '2026-03-06 12:00'": True,
    }.items():
        assert bool(basis(archive, f"from T r where r._timestamp{where}").notes) == has_gap, where
    assert basis(archive, "from T where _partition = ?", parameters=[1]).notes == ()
    for where in ("_partition in (0, 1)", "_partition = 1 or n > 0"):
        assert "lacks 2 offsets" in basis(archive, f"from T where {where}").notes[0]
    said = run(f"parquet:{archive.folder}", f"topic:{topic}")[1]
    assert "the archive lacks 4 offsets" in said
    assert "count twice" in said


def test_expired_records_concern_only_a_period_that_begins_earlier(archive, topic, admin):
    record_days(archive, 0, 6)
    admin.delete_records(topic, 0, 3)
    assert basis(archive, archive="").notes == basis(archive, archive="", start=day(3)).notes == ()
    assert "offsets 0 to 2 have expired" in basis(archive, archive="", start=day(2)).notes[0]


def test_a_late_upload_does_not_hide_expired_records(archive, topic, admin):
    archive.record(0, 5, timestamps=[MARCH_3 + number * DAY for number in (8, 0, 9, 10, 11)])
    admin.delete_records(topic, 0, 1)
    assert "have expired" in basis(archive, archive="", start=day(8)).notes[0]
    assert basis(archive, archive="", start=day(9)).notes == ()


def test_a_late_upload_does_not_hide_what_expired_before_the_oldest_file(archive, topic, admin):
    archive.record(0, 5, timestamps=[MARCH_3 + number * DAY for number in (8, 0, 9, 10, 11)])
    admin.delete_records(topic, 0, 1)
    archive.catch_up()
    assert "have expired" in basis(archive, start=day(8)).notes[0]
    assert basis(archive, start=day(9)).notes == ()


def test_expired_records_are_noted_however_the_period_is_given(archive, topic, admin):
    record_days(archive, 0, 6)
    admin.delete_records(topic, 0, 3)
    assert "have expired" in basis(archive, "from T where _timestamp::date = '2026-03-05'", archive="").notes[0]
    assert "have expired" in basis(archive, archive="", until=day(2)).notes[0]
    assert basis(archive, "from T where _timestamp >= '2026-03-06'", archive="").notes == ()
    assert basis(archive, archive="", until=day(4)).notes == ()
    admin.delete_records(topic, 0, 6)
    assert basis(archive, "from T where _timestamp > now() - interval 1 hour", archive="").notes == ()


def test_a_complete_period_gets_no_note_after_a_pause(archive, topic, admin):
    archive.record(0, 2, timestamps=[MARCH_3, MARCH_3 + 30 * DAY])
    admin.delete_records(topic, 0, 1)
    assert basis(archive, archive="", start=day(1)).notes == ()
    archive.catch_up()
    admin.delete_records(topic, 0, 2)
    assert basis(archive, start=day(1)).notes == ()
    assert "offsets 0 to 0 have expired" in basis(archive, start=day(0)).notes[0]


def test_a_file_knows_the_times_of_the_deleted_files_before_it(archive, topic, admin):
    for number, days in enumerate([2, 0, 9]):
        archive.record(number, number + 1, timestamps=[MARCH_3 + days * DAY])
        archive.catch_up()
    admin.delete_records(topic, 0, 3)
    for path in data_files(archive.folder):
        if "_000003_" not in path.name:
            path.unlink()
    assert "offsets 0 to 1 have expired" in basis(archive, start=day(2)).notes[0]
    assert basis(archive, start=day(3)).notes == ()


def test_without_the_logs_time_the_first_kept_records_arrival_counts(archive, topic, admin, monkeypatch):
    async def ask_older_node(*arguments):
        return replace(await find_first(*arguments), removed_until=None)

    find_first = expiry._find_first
    monkeypatch.setattr(expiry, "_find_first", ask_older_node)
    record_days(archive, 0, 2)
    admin.delete_records(topic, 0, 1)
    assert "have expired" in basis(archive, archive="", start=day(5)).notes[0]
    assert basis(archive, archive="", start=datetime.now(UTC) + timedelta(seconds=1)).notes == ()


@pytest.mark.parametrize("is_lost_later", [True, False])
def test_a_partition_without_a_file_lacks_what_it_lost_since_the_archive_began(is_lost_later, archive, name, admin):
    admin.create_topic(name, 2)
    archive.record(0, 1, partition=0)
    if is_lost_later:
        archive.catch_up()
    archive.record(1, 3, partition=1)
    admin.delete_records(name, 1, 2)
    if not is_lost_later:
        archive.catch_up()
    archive.record(3, 4, partition=1)
    expected = ((1, 1, range(2), "no_file"),) if is_lost_later else ()
    assert basis(archive).topics[0].gaps == expected
    archive.catch_up(status=int(is_lost_later))
    assert basis(archive).topics[0].gaps == expected


def test_a_reversed_period_and_misfits_in_unnamed_columns_are_noted(archive, topic):
    archive.send({"n": 1}, {"n": 2}, {"n": "n/a"})
    assert "ends before it begins" in basis(archive, archive="", start=day(1), until=day(0)).notes[0]
    for sql in ("select sum(#5) from T", "select sum(e) from T r(a, b, c, d, e)"):
        assert "leaves out 1 value" in basis(archive, sql, archive="").notes[0]


def test_a_wrong_clock_does_not_keep_the_old_value_of_a_moved_key(archive, name, admin):
    admin.create_topic(name, 4, cleanup="compact")
    keys = [b"a", b"b", b"c"]
    archive.record(0, 3, keys=keys, partition=0, timestamps=[3 * MARCH_3, MARCH_3, MARCH_3 + 1])
    archive.record(3, 6, keys=keys, timestamps=[MARCH_3, 5, MARCH_3])
    assert archive.query("select n from T order by _key", archive="") == [(3,), (4,), (2,)]


def test_a_replay_warns_only_of_unarchived_records_of_its_period(archive, name, admin, run):
    admin.create_topics([name, f"{name}_copy"], partitions=2)
    archive.record(0, 1, partition=0, timestamps=[MARCH_3])
    archive.catch_up()
    for partition in (0, 1):
        archive.record(1, 2, partition=partition, timestamps=[MARCH_3 + 2 * DAY])
    replay = (f"parquet:{archive.folder}", f"topic:{name}_copy", "--until")
    assert "warning" not in run(*replay, "2026-03-04")[1]
    assert run(*replay, "2026-03-07")[1].count("not archived yet") == 2
    with Producer(archive.servers, transactional_id=name) as producer, producer.transaction() as transaction:
        transaction.send(name, b"{}", timestamp=MARCH_3).result()
        assert "an open transaction" in run(*replay, "2026-03-04")[1]


def test_a_replay_warns_of_a_target_that_changes_its_records(archive, name, admin, run):
    admin.create_topic(name, 2)
    admin.create_topic(f"{name}_copy", 1, cleanup="compact", timestamp="append")
    admin.set_schema(name, {"type": "number"}, encoding="msgpack")
    for partition in (0, 1):
        archive.send(b"5", keys=[b"a"], partition=partition, timestamps=[MARCH_3 + 1 - partition])
    archive.catch_up()
    said = run(f"parquet:{archive.folder}", f"topic:{name}_copy")[1]
    for warning in ("timestamp=append", "--encoding msgpack", "may keep an older value"):
        assert warning in said


def test_unreadable_values_and_misfits_are_counted_in_the_period(archive, topic):
    record_days(archive, 0, 3)
    archive.send(b'{"n": 8', {"n": "n/a"}, timestamps=[MARCH_3] * 2)
    archive.catch_up()
    found = basis(archive)
    assert len(found.notes) == 2
    assert found.summary == (
        f"read 5 records of {topic}, 2026-03-03 00:00:00 to 2026-03-05 00:00:00, 1 unreadable, 1 misfit; times in UTC"
    )
    assert basis(archive, start=day(1)).notes == ()
    found = basis(archive, "select n + ? from T r where r._timestamp::date = ?", parameters=[1, "2026-03-04"])
    assert (found.topics[0].records, found.notes) == (1, ())
    assert "can also name _number" in basis(archive, "describe T").notes[0]


def test_future_records_do_not_date_a_gap(archive, topic, admin):
    archive.record(0, 2, timestamps=[MARCH_3, 3 * MARCH_3])
    archive.catch_up()
    archive.record(2, 5, timestamps=[MARCH_3 + DAY, 3 * MARCH_3, MARCH_3 + 2 * DAY])
    admin.delete_records(topic, 0, 3)
    assert "offsets 2 to 2" in basis(archive, start=day(1), until=day(2)).notes[0]
    assert basis(archive, start=datetime.now(UTC) + timedelta(seconds=1)).notes == ()


def test_a_schema_keeps_queries_for_the_stored_types_working(archive, topic, admin):
    archive.send({"n": 1, "code": "007"}, {"n": 2}, {"n": "a"})
    archive.catch_up()
    fields = {"n": {"type": "string"}, "code": {"type": "integer"}}
    admin.set_schema(topic, {"type": "object", "properties": fields}, mode="warn")
    assert archive.query("select n, code from T order by _offset") == [("1", 7), ("2", None), ("a", None)]
    assert archive.query("select sum(n), max(len(code)) from T") == [(3, 1)]
    assert "leaves out 1 value" in basis(archive, "select sum(n) from T").notes[-1]


def test_an_older_malformed_batch_is_no_gap(archive, topic, servers):
    future = datetime(2090, 1, 1, tzinfo=UTC)
    archive.record(0, 1, timestamps=[int(future.timestamp() * 1000)])
    store_undecodable(servers, topic, count=2)
    assert basis(archive, archive="", start=future).notes == ()
    assert basis(archive, archive="").topics[0].gaps == ((0, 1, range(1, 3), "damaged"),)


def test_transactions_leave_no_gaps_in_a_compacted_topic(archive, name, admin, servers):
    admin.create_topic(name, cleanup="compact")
    with Producer(servers, transactional_id=name) as producer:
        with pytest.raises(KeyError), producer.transaction() as transaction:  # noqa: PT012
            transaction.send(name, b'{"n": -1}', "a").result()
            raise KeyError
        with producer.transaction() as transaction:
            transaction.send(name, b'{"n": 1}', "a")
        archive.catch_up()
        with producer.transaction() as transaction:
            transaction.send(name, b'{"n": 2}', "a", timestamp=day(5)).result()
            assert basis(archive, all_versions=True, until=day(5)).notes == ()
            assert basis(archive, "from T where _timestamp < '2026-03-08'", all_versions=True).notes == ()
            assert [gap.reason for gap in basis(archive, all_versions=True).topics[0].gaps] == ["open_transaction"]


def test_all_ends_are_taken_before_a_topic_is_read(archive, topic, admin, servers, monkeypatch):
    other = admin.create_topic(f"{topic}_other").name
    load = topic_table.TableLoader.load

    def write_and_load(*arguments, **options):
        for name in (topic, other):
            fill(servers, name, [b"1"])
        return load(*arguments, **options)

    monkeypatch.setattr(topic_table.TableLoader, "load", write_and_load)
    assert archive.query(f'select (select count(*) from T), count(*) from "{other}"', archive="") == [(0, 0)]


def test_the_files_answer_for_a_partition_without_a_leader(archive, topic, monkeypatch):
    archive.record(0, 3)
    archive.catch_up()
    monkeypatch.setattr(topic_table, "take_ends", lambda *_: {(topic, 0): ServersUnreachable("no answer")})
    found = basis(archive)
    assert (found.topics[0].records, found.topics[0].is_live, len(found.notes)) == (3, False, 1)
    with pytest.raises(ServersUnreachable):
        basis(archive, archive="")


def test_deleting_a_topic_warns_of_unarchived_records(archive, topic, servers, capsys):
    archive.record(0, 3)
    archive.catch_up()
    archive.record(3, 5)
    with pytest.raises(SystemExit):
        cli.main(["topic", "delete", topic, "--yes", "--servers", servers], prog_name="zbroker")
    assert f"has yet to read up to 2 records of {topic}" in capsys.readouterr().err


@pytest.mark.long
def test_a_bridge_reports_what_waited_in_a_replaced_topic(archive, topic, admin, bridge):
    archive.record(0, 3)
    running = bridge(*archive.arguments).ready()
    wait_for_position(admin, topic, 0)
    admin.delete_topic(topic)
    admin.create_topic(topic)
    running.wait_to_say(f"offsets 0 to 2 of {topic}/0 were not archived")


@pytest.mark.parametrize(
    ("first", "newest", "now"),
    [
        (MARCH_3, MARCH_3 + DAY, MARCH_3 + 9 * DAY),
        (5000, MARCH_3, MARCH_3 + 9 * DAY),
        (MARCH_3 - 400 * DAY, MARCH_3, MARCH_3),
        (5000, 6000, MARCH_3),
        (MARCH_3, 2 * MARCH_3, MARCH_3 + DAY),
        (MARCH_3, MARCH_3, 5000),
    ],
)
def test_a_wrong_clock_does_not_name_a_file(first, newest, now):
    assert naming_time(first, newest, now) == MARCH_3
