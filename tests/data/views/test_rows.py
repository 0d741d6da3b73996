"""A view's rows equal what a query gives, whatever kind of topic it reads."""

from __future__ import annotations

import pytest
from support.command_line import CommandLine
from support.rows import START, replacing, send_result

from zbroker import InvalidRequest, UnknownTopic
from zbroker.client.admin.batch_client import BatchClient
from zbroker.data.views import cache, feeds, result
from zbroker.data.views.definition import find_note
from zbroker.errors import NotReady
from zbroker.formats.row_versions import NULL_KEY
from zbroker.streams import App, count

COUNTS = "select _key as k, count(*) as n from T group by all"


def assert_follows(site, running, sql):
    running.settle()
    assert site.rows() == site.query(sql)


def test_only_changed_rows_are_written_and_a_restart_writes_nothing(site):
    site.create(cleanup="compact", partitions=2)
    sql = "select city, count(*) as n from T group by all"
    for key, city in zip("abcd", ["Graz", "Graz", "Linz", None], strict=True):
        site.send({"city": city}, key=key)
    running = site.start(sql)
    assert_follows(site, running, sql)
    site.send({"city": "Graz"}, key="c")
    site.send({"city": "Graz", "note": "the same city"}, key="a")
    assert_follows(site, running, sql)
    site.refresh(sql)
    changes = [(record.key, record.value and record.value["n"]) for record in site.records()]
    assert changes == [(b"Graz", 2), (b"Linz", 1), (NULL_KEY, 1), (b"Graz", 3), (b"Linz", None)]


def test_a_key_in_several_partitions_has_the_value_that_a_query_shows(site):
    site.create(cleanup="compact")
    sql = "select _key as k, max(n) as n from T group by all"
    site.send({"n": 1}, at=START + 10)
    running = site.start(sql)
    running.settle()
    site.admin.alter_topic(site.t, partitions=2)
    with site.afresh() as other:
        for value, at, shown in (({"n": 2}, 20, [2]), ({"n": 3}, 5, [1]), (None, 30, [])):
            other.send(value, at=START + at, partition=1)
            assert_follows(site, running, sql)
            assert [row["n"] for row in site.rows()] == shown


def test_corrected_and_withdrawn_results_of_windows_count_once(site):
    site.create(retention="forever")
    sql = "select count(*) as rows, sum(n) as n from T"
    site.send({"n": 100})
    running = site.start(sql)
    running.settle()
    for hour, n in ((0, 1), (1, 2), (0, 5)):
        send_result(site.servers, site.t, hour, {"n": n})
        assert_follows(site, running, sql)
    assert site.rows() == [{"rows": 3, "n": 107}]
    send_result(site.servers, site.t, 7, {"n": 9}, headers=replacing(1))
    assert_follows(site, running, sql)
    assert site.rows() == [{"rows": 3, "n": 114}]


def test_an_apps_table_is_read_with_its_group_of_nulls(site):
    site.create()
    site.send({"city": "Graz"}, {"city": None}, {"city": "Graz"})
    app = App(f"{site.t}app", site.servers)
    app.stream(site.t).key("city").aggregate(n=count()).to_table(site.u)
    app.run(until_end=True)
    site.refresh("select _key as city, n from U", key_fields=("city",))
    assert site.rows() == site.query("select _key as city, n from U") != []


@pytest.mark.parametrize(
    "sql",
    [
        "select count(*) as c, sum(n) as total, max(repeat('x', small)) as text from T",
        "select sum(_number) as total, count(_arrival) as arrived, count(_frames) as frames from T",
        "select max(octet_length(_raw)) as size, count(_misfits) as misfits, last(n) as n from T",
        "select 'nan'::double as a, [1 / 0.0, max(n)] as b, 1 as c, 2 as c from T",
        "pivot T on small using count(*) group by _partition",
    ],
)
def test_columns_and_types_are_those_of_a_query(site, sql):
    site.create(retention="forever")
    site.send({"n": 1, "small": 2}, {"n": 2, "small": 2}, b"17")
    running = site.start(sql)
    assert_follows(site, running, sql)
    site.send({"n": 2.5, "small": 3, "new": True}, {"n": "n/a"}, b"\xff", b"1.5")
    assert_follows(site, running, sql)


def test_a_first_fraction_is_not_rounded_and_changes_no_other_row(site):
    site.create(retention="forever")
    site.send({"n": 74})
    running = site.start("select n, count(*) as c from T group by n")
    running.settle()
    site.send({"n": 74.5})
    running.settle()
    assert [record.key for record in site.records()] == [b"74", b"74.5"]


@pytest.mark.parametrize(
    ("first", "fraction"),
    [(["n/a", "n/a", 74], 2.5), (["n/a", "n/a", 74], "2.5"), ([74, 0, 0, "n/a"], "2.5"), ([True, True, 74, 0], 2.5)],
)
def test_a_first_fraction_in_a_mixed_field_is_not_rounded(site, first, fraction):
    site.create(retention="forever")
    site.send(*({"n": value} for value in first))
    running = site.start("select sum(n) as total, max(n) as top from T")
    running.settle()
    site.send({"n": fraction})
    running.settle()
    assert site.rows() == [{"total": 76.5, "top": 74}]


@pytest.mark.parametrize("others", [(), ("n/a", "n/a", "n/a")])
def test_a_fraction_is_not_rounded_after_all_earlier_fractions_have_expired(site, others):
    site.create(retention="forever")
    site.send({"n": 0.5}, *({"n": value} for value in others), {"n": 1})
    running = site.start("select min(n) as low, max(n) as top from T")
    running.settle()
    site.admin.delete_records(site.t, 0, 1)
    running.until(lambda: site.rows() == [{"low": 1, "top": 1}])
    site.send({"n": 2, "new_field": 1})  # the types are chosen again
    running.settle()
    site.send({"n": 2.5})
    running.settle()
    assert site.rows() == [{"low": 1, "top": 2.5}]


def test_one_odd_first_value_does_not_fix_a_fields_type(site):
    site.create(retention="forever")
    sql = "select count(n) as values, max(n) as top, sum(n) as total from T"
    site.send({"n": "n/a"})
    running = site.start(sql)
    running.settle()
    site.send({"n": 9}, {"n": 10})
    assert_follows(site, running, sql)
    assert site.rows() == [{"values": 3, "top": 10, "total": 19}]
    site.send({"n": "n/a"})
    running.settle()
    assert running.said.count("the query leaves out") == 1
    assert running.said.count("of the field 'n'") == 1


def test_the_first_record_that_is_no_json_gets_a_note(site):
    site.create(retention="forever")
    site.send({"n": 1})
    running = site.start("select sum(n) as total from T")
    running.settle()
    site.send('{"n": 2', {"n": 4})
    running.until(lambda: site.rows() == [{"total": 5}], "the new total")
    assert running.said.count("all fields are null in 1 record") == 1


def test_a_make_that_comes_later_gets_its_own_kind_of_values(site):
    site.create(retention="forever")
    site.send(*[{"n": {"tC": 40}}] * 5, key="relay")
    site.send({"n": 1}, key="other room")
    running = site.start("select _key as room, arg_max(n, _offset) as n from T where _key like 'room%' group by all")
    running.settle()
    site.send({"n": 21}, key="room 1")
    running.settle()
    assert site.rows() == [{"room": "room 1", "n": 21}]
    site.send({"n": 21.5}, key="room 1")
    running.settle()
    assert (site.rows(), "warning" in running.said) == ([{"room": "room 1", "n": 21.5}], False)


def test_a_schema_corrects_the_types_of_a_running_view(site):
    site.create(retention="forever")
    sql = "select max(n) as top from T"
    site.send({"n": "9"}, {"n": "10"})
    running = site.start(sql)
    running.settle()
    site.admin.set_schema(site.t, {"type": "object", "properties": {"n": {"type": "number"}}}, force=True)
    assert_follows(site, running, sql)
    assert site.rows() == [{"top": 10}]


def test_rows_follow_deleted_records_and_a_topic_that_was_created_again(site):
    site.create(retention="forever")
    site.send({}, {}, {})
    running = site.start(COUNTS)
    running.settle()
    site.admin.delete_records(site.t, 0, 2)
    running.settle()
    assert site.rows() == [{"k": "a", "n": 1}]
    site.admin.delete_topic(site.t)
    assert "was deleted" in running.trouble(site.v).cause
    assert site.rows() == [{"k": "a", "n": 1}]
    site.create(retention="forever")
    with site.afresh() as other:
        other.send({}, key="b")
    running.settle()
    assert (site.rows(), running.worker.troubles) == ([{"k": "b", "n": 1}], {})
    assert running.said.count("was deleted and created again") == 1
    site.admin.delete_topic(site.v)
    running.settle()
    assert site.rows() == [{"k": "b", "n": 1}]


def test_rows_stay_if_a_new_retention_deletes_records_before_the_worker_has_seen_it(site, monkeypatch):
    site.create(retention="forever")
    site.send({"n": 1}, {"n": 2})
    running = site.start(COUNTS)
    running.settle()
    monkeypatch.setattr(feeds, "LOOK_S", 3600)
    site.admin.alter_topic(site.t, retention="1d")
    site.admin.delete_records(site.t, 0, 1)
    running.worker._feeds.expect_news(site.t)
    running.worker.step()
    assert "totals would shrink" in str(running.worker.errors[site.v])
    assert site.rows() == [{"k": "a", "n": 2}]


def test_from_limits_logs_but_not_tables(site, monkeypatch):
    monkeypatch.setattr(feeds, "CHECKPOINT_S", 0)
    site.create()
    site.create("U", cleanup="compact")
    site.send({"name": "Anna"}, to="U", at=START)
    site.send({"n": 1}, at=START)
    sql = "select name, sum(n) as n from T join U using (_key) group by all"
    running = site.start(sql, start="-1h")
    running.settle()
    assert site.rows() == []  # and no error, although no recent record has the column
    site.send({"n": 2})
    site.send({"n": 4}, at=START)
    running.settle()
    assert site.rows() == [{"name": "Anna", "n": 2}]


def test_an_outage_is_logged_once_and_only_if_it_lasts(site, monkeypatch):
    site.create(retention="forever")
    site.send({})
    running = site.start(COUNTS)
    running.settle()
    running.log.clear()
    attempts = []

    def fail(_feed):
        attempts.append(None)
        raise NotReady(f"node{len(attempts)} does not answer")

    with monkeypatch.context() as outage:
        outage.setattr("zbroker.data.views.feed.Feed._read", fail)
        running.until(lambda: len(attempts) >= 2)
        assert running.log == []
        outage.setattr("zbroker.data.views.worker.OUTAGE_GRACE_S", 0)
        running.until(lambda: len(attempts) >= 5)
    running.settle()
    warning, end = running.log
    assert ("does not answer" in warning, end) == (True, "up to date again")


def test_an_empty_topic_makes_a_view_wait_and_say_so(site):
    site.create(retention="forever")
    running = site.start("select sum(n) as n from T")
    running.settle()
    running.settle()
    assert (running.log, site.rows()) == ([f"waiting for the first records of {site.t}"], [])
    site.send({"n": 3})
    running.settle()
    assert site.rows() == [{"n": 3}]


def test_a_field_that_was_always_null_is_a_column_of_nulls(site):
    site.create(cleanup="compact")
    sql = "select count(*) filter (Shipped is null) as open, max(shipped::timestamptz) > '2026-01-01' as recent from T"
    site.send({"n": 1, "shipped": None, "endedAt": None})
    running = site.start(sql)
    assert_follows(site, running, sql)
    assert site.rows() == [{"open": 1, "recent": None}]
    assert "shipped" not in site.query("from T")[0]
    assert site.query("select endedAt from T") == [{"endedAt": None}]
    with pytest.raises(InvalidRequest, match='"shiped" not found'):
        site.query("select shipped, shiped from T")
    site.send({"n": 1, "shipped": "2026-03-01T10:00:00Z"})
    assert_follows(site, running, sql)
    assert (site.rows(), running.log) == ([{"open": 0, "recent": True}], ["up to date, after writing 1 change"])


@pytest.mark.parametrize(
    "sql",
    [
        "select sum(euros) as net from T o where not exists (from U r where r.id = o.id)",
        "select sum(euros) as net from T where id not in (select refunded from U)",
        "select sum(euros - coalesce(U.back, 0)) as net from T left join U using (id)",
        "select sum(euros) as net from (select id, euros from T union all select id, -back as euros from U)",
        """select sum(euros) as gross, gross - coalesce(sum(r.back), 0) as net from T o left join U r on r.id = o.id
        where current_date > '2020-01-01'""",
    ],
)
def test_an_empty_topic_beside_others_is_a_table_without_rows(site, sql):
    site.create(cleanup="compact")
    site.create("U", cleanup="compact")
    site.send({"id": 1, "euros": 12})
    running = site.start(sql)
    assert_follows(site, running, sql)
    assert site.rows()[0]["net"] == 12
    assert f"{site.u} has no records yet" in running.said
    site.send({"id": 1, "refunded": 1, "back": 12}, to="U")
    assert_follows(site, running, sql)
    assert not site.rows()[0]["net"]


def test_an_empty_topic_does_not_hide_a_typo_in_the_name_of_another_topics_column(site):
    site.create(cleanup="compact")
    site.create("U", cleanup="compact")
    site.send({"id": 1, "euros": 12})
    with pytest.raises(InvalidRequest, match='"euors" not found'):
        site.query("select sum(euors) from T left join U using (id)")


@pytest.mark.parametrize(
    "sql", ["selec n from T", "select m from T", "select n from Tx", "select n + 'a'::text from T"]
)
def test_a_typo_has_the_querys_message_and_leaves_no_topic(site, sql):
    site.create(retention="forever")
    site.send({"n": 1})
    with pytest.raises((InvalidRequest, UnknownTopic)) as of_query:
        site.query(sql)
    running = site.start(sql)
    running.worker.run()
    assert str(running.worker.errors[site.v]) == str(of_query.value)
    assert site.v not in [topic.name for topic in site.admin.topics()]


@pytest.mark.parametrize(
    ("sql", "options", "message"),
    [
        ("select _key, n from T", {"key_fields": ("_key",)}, "two rows have the same _key.*--key-field"),
        ("select n from T", {"key_fields": ("m",)}, "the result has the columns n"),
        ("select range from T, range(99)", {"key_fields": ("range",)}, "more than 50 rows"),
        ("select sum(hash(range)) from T, range(1000000000000)", {}, "stopped after"),
        pytest.param(f"select {'n + ' * 900}1 from T", {}, "nested too deeply", id="a long sum"),
        ("select count(*) from T, read_text('own.txt')", {}, "disabled"),
        ("select count(*) from T, 'own.csv'", {}, "disabled|no topic"),
    ],
)
def test_sql_that_gives_no_table_is_refused(site, monkeypatch, sql, options, message):
    monkeypatch.setattr(result, "ROWS_MAX", 50)
    if message == "stopped after":
        monkeypatch.setattr(cache, "RUN_MAX_S", 0.5)
    site.create(retention="forever")
    site.send({"n": 1}, {"n": 2})
    with pytest.raises((InvalidRequest, UnknownTopic), match=message):
        site.refresh(sql, **options)


def test_a_view_that_fails_keeps_its_rows_stops_no_other_and_recovers(site):
    site.create(cleanup="compact")
    site.send({"code": "1"})
    sums, doubled = f"{site.v}sums", f"{site.v}doubled"
    views = {
        doubled: site.definition("select 2 * sum(n) as n from V"),
        site.v: site.definition(COUNTS),
        sums: site.definition("select sum(if(code = 'x', error('a bad code'), code::int)) as total from T"),
        "typo": site.definition("selec 1"),
    }
    running = site.start_all(views)
    running.until(lambda: running.said.count("up to date") == 3)
    assert len(running.worker._feeds._feeds) == 2  # T has one copy
    site.send({"code": "x"}, key="b")
    assert "a bad code" in running.trouble(sums).cause
    running.until(lambda: site.rows(doubled) == [{"n": 4}])
    assert (site.rows(sums), site.admin.describe_group(sums).lag) == ([{"total": 1}], 1)
    site.send({"code": "2"}, key="b")
    running.until(lambda: running.worker.troubles.keys() == {"typo"})
    assert (site.rows(sums), site.admin.describe_group(sums).lag) == ([{"total": 3}], 0)
    assert (running.said.count("a bad code"), running.said.count("up to date again")) == (1, 1)


def test_an_edit_replaces_rows_and_offsets_and_the_stored_definition(site):
    site.create(retention="forever")
    site.create("U", retention="forever")
    site.send({"n": 1})
    site.send({"n": 5}, to="U")
    site.refresh(COUNTS)
    site.refresh("select sum(n) as total from U")
    with BatchClient(site.servers) as client:
        offsets = client.committed(site.v)
    note = find_note(offsets)
    assert site.rows() == [{"total": 5}]
    assert [(one.topic, one.offset) for one in offsets] == [(site.u, 1)]
    assert (note.definition.sql, note.epoch) == (f"select sum(n) as total from {site.u}", 2)
    assert note.refreshed_at > START


def test_a_newer_worker_replaces_an_older_worker_unless_it_is_refused(site):
    site.create(retention="forever")
    site.send({"n": 1})
    older = site.start(COUNTS)
    older.settle()
    with pytest.raises(InvalidRequest):
        site.refresh("select typo from T")
    site.send({"n": 1})
    older.settle()
    newer = site.start("select sum(n) as total from T")
    newer.settle()
    older.worker.run()
    assert "a newer worker has taken over" in str(older.worker.errors[site.v])
    assert (site.rows(), older.worker.troubles) == ([{"total": 2}], {})


def test_a_replaced_worker_cannot_write_even_before_it_notices(site, monkeypatch):
    site.create(retention="forever")
    site.send({"n": 1})
    older = site.start(COUNTS)
    older.settle()
    site.refresh("select sum(n) as total from T")
    monkeypatch.setattr("zbroker.data.views.view.LOOK_S", 1e9)
    site.send({"n": 1})
    older.worker.run()
    assert site.rows() == [{"total": 1}]


def test_a_view_beside_others_returns_when_the_newer_worker_has_gone(site):
    site.create(retention="forever")
    site.send({})
    running = site.start_all({site.v: site.definition(COUNTS), site.u: site.definition(COUNTS)})
    running.settle()
    site.refresh(COUNTS)
    running.until(lambda: "it stands by" in running.said)
    site.send({})
    running.settle()
    assert site.rows() == [{"k": "a", "n": 2}]


def test_deleting_an_input_does_not_take_the_view_for_an_archive(site):
    site.create(retention="forever")
    site.send({"n": 1})
    site.refresh(COUNTS)
    site.send({"n": 2})
    said = CommandLine()("topic", "delete", site.t, "--yes", "--servers", site.servers)
    assert f"warning: topic {site.t} is read by: view {site.v}\n" in said
    assert f"warning: these depend on the readers of {site.t}: topic {site.v}\n" in said
    assert "archive" not in said


def test_a_shorter_retention_names_the_views_that_it_stops(site):
    def alter(retention):
        return CommandLine()("topic", "alter", site.t, "--set", f"retention={retention}", "--servers", site.servers)

    site.create(retention="forever")
    site.send({"n": 1})
    site.refresh(COUNTS)
    assert f"the view {site.v} stops, unless it has an archive of {site.t}: the records of" in alter("30d")
    with pytest.raises(InvalidRequest, match="expire"):
        site.refresh(COUNTS)
    assert "warning" not in alter("20d")


def test_what_belongs_to_others_is_refused(site):
    site.create(retention="forever")
    site.send({})
    site.create("V")
    with pytest.raises(InvalidRequest, match="needs cleanup=compact"):
        site.refresh(COUNTS)
    site.admin.alter_topic(site.v, cleanup="compact")
    site.send({"own": 1}, to="V", key="mine", headers={"zbroker.view": b" " + b"9" * 30})
    with pytest.raises(InvalidRequest, match=r"another writer.*'mine'"):
        site.refresh(COUNTS)
    site.send(None, to="V", key="mine")
    site.admin.reset_group(site.v, "earliest", [site.t])
    with pytest.raises(InvalidRequest, match="another reader's offsets"):
        site.refresh(COUNTS)
    site.admin.delete_group(site.v)
    site.refresh(COUNTS)
    assert site.rows() == [{"k": "a", "n": 1}]


def test_an_archive_supplies_what_the_log_has_lost(site, archive):
    site.create()
    sql = "select count(*) as c, sum(n) as total from T"
    archive.record(0, 5)
    archive.catch_up()
    site.admin.delete_records(site.t, 0, 4)
    archive.record(5, 7)
    running = site.start(sql, archive=str(archive.root))
    running.settle()
    archive.record(7, 8)
    running.settle()
    archive.catch_up()
    site.admin.delete_records(site.t, 0, 8)
    running.settle()
    assert site.rows() == site.query(sql, archive=archive.root) == [{"c": 8, "total": 28}]
