"""A query converts a record once, and its answer does not depend on the files that exist."""

from __future__ import annotations

import contextlib
import json
import os
import random
import shutil
import stat
from datetime import UTC, datetime

import duckdb
import pytest
from data.queries.payloads import fleet
from support.archives import change_a_bit, data_files
from support.bridges import fill, stored
from support.patience import PATIENCE
from support.sites import running_site, without_clock

import zbroker
from zbroker import Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.data.archive.store import ArchiveError
from zbroker.data.columns.folder import ColumnFolder
from zbroker.data.queries import few_rows, topic_table
from zbroker.data.queries.session import QuerySession
from zbroker.errors import Forbidden, UnknownTopic
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import running_node, wait_for

START = 1_772_496_000_000


def moment(second):
    return datetime.fromtimestamp(START / 1000 + second, UTC)


def ask(servers, sql, **options):
    return zbroker.query(sql, servers=servers, **{"archive": "", "timeout": PATIENCE} | options)


def record(servers, topic, first, end, **options):
    values = [b'{"n": %d}' % n for n in range(first, end)]
    fill(servers, topic, values, timestamps=[START + 1000 * n for n in range(first, end)], **options)


def numbers(servers, topic, **options):
    return [n for (n,) in ask(servers, f"select n from {topic}", **options).fetchall()]


def test_a_record_is_converted_once(state, servers, topic):
    record(servers, topic, 0, 10)
    assert (numbers(servers, topic), state.converted) == (list(range(10)), 10)
    assert (numbers(servers, topic), state.converted) == (list(range(10)), 11), "the last record is too few for a file"
    assert stat.S_IMODE((state.path / "columns").stat().st_mode) == 0o700


def test_a_period_converts_only_its_surroundings(state, servers, topic):
    for first in range(0, 90, 3):
        record(servers, topic, first, first + 3)
    assert numbers(servers, topic, start=moment(31), until=moment(37)) == list(range(31, 37))
    assert state.converted <= 12
    assert (numbers(servers, topic), state.converted < 96) == (list(range(90)), True)


def test_a_mixed_field_needs_no_join_which_would_lose_the_order(servers, admin, name):
    admin.create_topic(name)
    fill(servers, name, [json.dumps({"v": value}) for value in ({"a": 1}, 2, "n/a", [3], True)])
    session = QuerySession(None, topic_table.Selection(), time_zone="UTC", memory=None, note=print, on_progress=print)
    with contextlib.closing(session), BatchClient(servers, 60) as client:
        assert "Join" not in session.run(client, f"select v from {name}", keeps_variants=True).explain()


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select first(n), last(n) from T", (0, 29)),
        ("select first(n), last(n) from T where n between 2 and 27 group by _partition", (2, 27)),
        ("select list(n) from (select n from T)", (list(range(30)),)),
        ("select string_agg(n, '') from T", ("".join(map(str, range(30))),)),
        ("pivot (select n, _partition from T) on _partition using last(n)", (29,)),
        ("select distinct first(n) over w, last(n) over w from T window w as (partition by _partition)", (0, 29)),
        ("select bool_and(n = m + 1) from (select n, lag(n) over (partition by _partition) m from T)", (True,)),
        ("select distinct on (_partition) n from T order by _partition", (0,)),
    ],
)
def test_an_aggregate_without_an_order_gets_the_records_in_the_logs_order(state, servers, topic, sql, expected):
    # Files whose types differ are parts of a union.
    fill(servers, topic, [json.dumps({"n": n, "state": "on" if n // 3 % 2 else 1}) for n in range(30)])
    assert ask(servers, sql.replace("T", topic)).fetchall() == [expected]


def test_first_and_last_do_not_depend_on_which_thread_is_faster(state, servers, topic):
    fill(servers, topic, [json.dumps({"n": n, "state": "on" if n // 3 % 2 else 1}) for n in range(30)])
    result = ask(servers, f"select first(n), last(n) from {topic}")
    assert {row for _ in range(100) for row in result.fetchall()} == {(0, 29)}


QUERIES = [
    "select * from T",
    "select * exclude (_raw) from T limit 4",
    "select * from T order by _timestamp desc, _partition, _offset limit 3",
    "select * from T where _timestamp >= '{since}' and _timestamp < '{until}'",
    "select n, state, temperature from T where _timestamp >= '{since}'",
    "select state, count(*), max(n), count(_misfits) from T group by all order by all",
]


@pytest.mark.parametrize("seed", range(10))
def test_no_answer_depends_on_the_files(seed, state, servers, admin, name, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(few_rows, "FEW_RECORDS", 6)
    monkeypatch.setattr(topic_table, "SAMPLE_RECORDS", 2)
    chance = random.Random(seed)
    admin.create_topic(name, 2, retention="forever")

    def answer(sql, options):
        caplog.clear()
        try:
            result = ask(servers, sql, **options)
            columns = zip(result.columns, result.types, *result.fetchall(), strict=True)
            return [*columns, *caplog.messages]
        except zbroker.errors.InvalidRequest as error:
            return str(error)

    for step in range(6):
        values = [json.dumps(value) for value in fleet(chance)[0][:12]]
        times = [START + 1000 * chance.choice([12 * step + n] * 9 + [n]) for n in range(len(values))]
        fill(servers, name, values, timestamps=times, partition=chance.randrange(2))
        if chance.random() < 0.2:
            admin.delete_records(name, 0, admin.describe_topic(name).partitions[0].end_offset // 3)
        if step % 2:
            first = chance.randrange(12 * step + 12)
            admin.erase_records(name, since=moment(first), until=moment(first + chance.randint(1, 12)))
        state.harm(chance)
        since, until = sorted(moment(chance.randrange(12 * step + 12)) for _ in range(2))
        for sql in chance.sample(QUERIES, 2):
            sql = sql.replace("from T", f"from {name}").format(since=since, until=until)
            options = chance.choice([{}, {}, {"start": since}, {"start": since, "until": until}])
            with monkeypatch.context() as patch:
                patch.setenv("ZBROKER_TEST_FILE_RECORDS", "0")
                patch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "empty"))
                without_files = answer(sql, options)
            state.set_records(chance.choice([1, 2, 5]))
            assert answer(sql, options) == without_files, (sql, options)


def test_a_result_outlasts_the_state_folder(state, servers, topic):
    record(servers, topic, 0, 9)
    result = ask(servers, f"select sum(n) from {topic}")
    shutil.rmtree(state.path)
    assert result.fetchall() == [(36,)]


def test_a_file_with_later_records_is_cut_at_the_querys_end(state, servers, topic, monkeypatch):
    state.set_records(8)
    record(servers, topic, 0, 4)
    take_ends = topic_table.take_ends

    def overtaken(*arguments):
        ends = take_ends(*arguments)
        monkeypatch.setattr(topic_table, "take_ends", take_ends)
        record(servers, topic, 4, 8)
        assert (len(numbers(servers, topic)), state.offsets()) == (8, [(0, 8)])
        return ends

    monkeypatch.setattr(topic_table, "take_ends", overtaken)
    assert (numbers(servers, topic), state.converted) == ([0, 1, 2, 3], 8)


def test_files_end_before_an_open_transaction(state, servers, topic):
    record(servers, topic, 0, 3)
    with Producer(servers, transactional_id=topic) as producer, producer.transaction() as transaction:
        transaction.send(topic, b'{"n": 3}').result(PATIENCE)
        record(servers, topic, 4, 9)
        assert (numbers(servers, topic), state.offsets()) == ([0, 1, 2], [(0, 3)])
    wait_for(lambda: numbers(servers, topic) == list(range(9)), PATIENCE)


def test_a_topic_that_is_created_again_has_no_old_files(state, servers, admin, topic):
    record(servers, topic, 0, 6)
    numbers(servers, topic)
    admin.delete_topic(topic)
    admin.create_topic(topic)
    record(servers, topic, 10, 13)
    assert (numbers(servers, topic), state.offsets()) == ([10, 11, 12], [(0, 3)])


def test_an_erasure_costs_only_the_files_that_it_overlaps(state, servers, admin, topic, monkeypatch):
    record(servers, topic, 0, 4)
    fill(servers, topic, [b'{"n": 4, "secret": 1}'], timestamps=[START + 4000])
    record(servers, topic, 5, 12)
    numbers(servers, topic)
    admin.erase_records(topic, since=moment(4), until=moment(5))
    state.converted = 0
    with monkeypatch.context() as patch:  # as if a slower reader had shared the file after the cleaning
        patch.setattr(ColumnFolder, "clean", lambda *_: None)
        assert (numbers(servers, topic), state.converted) == ([*range(4), *range(5, 12)], 2)
        assert "secret" not in ask(servers, f"from {topic}").columns
    ask(servers, "select 1")
    assert not any(b"secret" in path.read_bytes() for path in state.files())


def test_a_query_waits_for_a_node_that_lacks_an_erasure(state, servers, admin, topic, monkeypatch):
    record(servers, topic, 0, 6)
    numbers(servers, topic)
    late = [topic_table.find_topic(admin, topic)] * 5
    admin.erase_records(topic, until=moment(1))
    monkeypatch.setattr(ColumnFolder, "clean", lambda *_: None)
    monkeypatch.setattr(topic_table, "find_topic", lambda *call: late.pop() if late else find_topic(*call))
    assert numbers(servers, topic) == [1, 2, 3, 4, 5]


def test_a_new_schema_applies_to_converted_records(state, servers, admin, topic):
    fill(servers, topic, [b"\x05"] * 3)
    sql = f"select distinct _value from {topic}"
    assert ask(servers, sql).fetchall() != [("5",)]
    admin.set_schema(topic, {"type": "number"}, encoding="msgpack")
    assert ask(servers, sql).fetchall() == [("5",)]


def test_no_file_brings_back_what_compaction_has_removed(state, servers, admin, name):
    admin.create_topic(name, segment_size="1MiB")
    record(servers, name, 0, 6, keys=[b"a"] * 6)
    assert (len(numbers(servers, name)), len(state.files())) == (6, 2)
    admin.alter_topic(name, cleanup="compact", min_dirty=1)
    with Producer(servers, compression="none") as producer:
        for key in "bcde":
            producer.send(name, b'{"n": 9}' + b" " * 600_000, key).result(PATIENCE)
    wait_for(lambda: len(stored(servers, name)) == 5, PATIENCE, "a compaction")
    admin.alter_topic(name, cleanup="delete")
    assert numbers(servers, name) == [5, 9, 9, 9, 9]


def test_each_file_is_compared_with_a_log_from_an_old_image(state, tmp_path, monkeypatch):
    without_clock(tmp_path, monkeypatch)
    with running_site(tmp_path) as site:
        site.node.admin.create_topic("t", retention="forever")
        record(site.servers, "t", 0, 3)
        site.take_image()
        record(site.servers, "t", 3, 9)
        numbers(site.servers, "t")
        site.boot_image()
        record(site.servers, "t", 3, 8)
        record(site.servers, "t", 108, 109)
        record(site.servers, "t", 109, 115)
        assert numbers(site.servers, "t", start=moment(109)) == list(range(109, 115)), "a right file behind wrong ones"
        assert numbers(site.servers, "t") == [*range(8), *range(108, 115)]


def test_files_show_nothing_to_a_user_who_may_not_read(state, tmp_path):
    cluster_key(tmp_path / "admin.key").write()
    with running_node(tmp_path / "node", key=tmp_path / "admin.key") as node:
        node.admin.create_topic("t")
        node.admin.add_user("device", tmp_path / "device.key", write="t")
        with Producer(node.servers, key=node.key) as producer:
            producer.send_many("t", [b'{"n": 1}'] * 6).result(PATIENCE)
        assert len(numbers(node.servers, "t", key=node.key)) == 6
        with pytest.raises((Forbidden, UnknownTopic)):
            numbers(node.servers, "t", key=tmp_path / "device.key")
        assert len(state.files()) == 2


def test_large_values_are_not_kept_twice(state, servers, topic):
    fill(servers, topic, [json.dumps({"n": n, "image": os.urandom(20_000).hex()}) for n in range(6)])
    assert (numbers(servers, topic), state.files()) == (list(range(6)), [])


def test_a_query_needs_no_links(state, servers, topic, monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(os, "link", refuse)
    record(servers, topic, 0, 6)
    assert (numbers(servers, topic), numbers(servers, topic), state.converted) == ([*range(6)], [*range(6)], 6)


def test_a_query_needs_no_state_folder(state, servers, topic):
    state.path.write_text("no folder can be made here")
    record(servers, topic, 0, 6)
    assert numbers(servers, topic) == list(range(6))


def test_misfits_have_only_what_no_column_shows(state, servers, admin, topic):
    admin.set_schema(topic, {"type": "object", "properties": {"n": {"type": "integer"}}}, mode="warn")
    fill(servers, topic, [b'{"a": 1, "n": 1}', b'{"a": 2}', b'{"a": "off", "n": "n/a"}'])
    assert ask(servers, f"select a, _misfits from {topic} offset 2").fetchall() == [("off", '{"n":"n/a"}')]


def test_equal_objects_are_one_group_whichever_type_their_files_have(state, servers, topic):
    fill(servers, topic, [b'{"a": %s}' % a for a in (*[b'{"b": 1}'] * 4, b"1", b"2", b'{"b": 1}', b"3", b"4")])
    assert ask(servers, f"select count(*) from {topic} group by a order by 1 desc limit 1").fetchall() == [(5,)]


def test_a_first_conversion_reports_its_progress(state, servers, topic):
    record(servers, topic, 0, 9)
    steps = []
    session = QuerySession(
        None,
        topic_table.Selection(),
        time_zone="UTC",
        memory=None,
        note=print,
        on_progress=lambda *at: steps.append(at),
    )
    with contextlib.closing(session), BatchClient(servers, PATIENCE) as client:
        session.run(client, f"select sum(n) from {topic}")
    assert steps == [(f"reading {topic}", done, 9) for done in (3, 6, 9)]


def test_an_archives_files_are_left_alone_and_their_damage_fails_the_query(state, archive, topic):
    for first in range(0, 4, 2):
        archive.record(first, first + 2)
        archive.catch_up()
    archive.record(4, 64)
    change_a_bit(data_files(archive.folder)[0], "n")
    before = {path: path.read_bytes() for path in archive.root.rglob("*") if path.is_file()}
    for _ in range(2):
        with pytest.raises((ArchiveError, duckdb.Error), match="restore or remove it"):
            archive.numbers()
    assert {path: path.read_bytes() for path in archive.root.rglob("*") if path.is_file()} == before
    assert state.offsets()[0] == (4, 52), "the log's files were merged meanwhile"
