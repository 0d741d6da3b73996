"""Each reader says what it has met in place of fields, and where the way out is described."""

from dataclasses import dataclass

import pytest
from support.bridges import fill, query
from support.command_line import CommandLine
from support.foreign_values import ADVICE_FOR, AVRO, CHANGE, CHANGE_WITH_SCHEMA, PROTOBUF, ROW_WITH_SCHEMA

from zbroker import Consumer, QueueWorker, Record
from zbroker.errors import AppFailed, SerializationError
from zbroker.operations.console.query import Query
from zbroker.streams import App

GUIDE = "docs/guides/"
TOMBSTONES = "delete.tombstone.handling.mode=delete-to-tombstone"


def formats(*names):
    names = names or list(ADVICE_FOR)
    return pytest.mark.parametrize(("value", "advice"), [ADVICE_FOR[name] for name in names], ids=names)


@dataclass
class Order:
    id: int


@pytest.fixture
def zbroker(servers, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZBROKER_SERVERS", servers)
    return CommandLine()


@pytest.fixture
def to_sql(zbroker, plain):
    command = f"bridge topic:{plain} sql:sqlite:///copy.db --table copy --group {plain} --until-end"
    return lambda *options, status=0: zbroker(command, *options, status=status)


# The SQL sink ---


def test_an_upsert_says_once_that_null_is_no_tombstone(servers, plain, to_sql):
    values = [b'{"id": 1}', b"null", b'{"id": 2, "new": 1}', b"null"]  # the new column begins another transaction
    fill(servers, plain, values, ["1", "1", "2", "2"])
    said = to_sql("--upsert")
    assert said.count(TOMBSTONES) == 1
    assert f"offset 1 of {plain}/0 does not delete its row" in said
    assert query("sqlite:///copy.db", "select _key, id from copy order by _key") == [("1", None), ("2", None)]


def test_an_upsert_by_a_field_refuses_null_with_the_same_advice(servers, plain, to_sql):
    fill(servers, plain, [b'{"id": 1}', b"null"], ["1", "1"])
    assert TOMBSTONES in to_sql("--upsert", "id", status=1)


@pytest.mark.parametrize(("last", "options"), [(b"null", ()), (None, ("--upsert",))])
def test_null_without_an_upsert_and_a_real_tombstone_need_no_advice(servers, plain, to_sql, last, options):
    fill(servers, plain, [b'{"id": null}', last], ["1", "1"])
    assert GUIDE not in to_sql(*options)


@formats("envelope")
def test_the_sql_sink_warns_when_an_envelope_makes_columns(servers, plain, to_sql, value, advice):
    fill(servers, plain, [value, CHANGE])
    assert to_sql().count(advice) == 1
    fill(servers, plain, [value])
    assert GUIDE not in to_sql()


@formats()
def test_a_misfit_has_its_advice_once(admin, servers, plain, to_sql, value, advice):
    fill(servers, plain, [value], ["1"])
    assert to_sql("--upsert", "id", status=1).count(advice) == 1
    refused = admin.create_topic(f"{plain}.refused").name
    assert to_sql("--upsert", "id", "--errors-to", refused).count(advice) == 1


# Other commands ---


@formats("registry", "binary")
def test_schema_infer(servers, plain, zbroker, value, advice):
    fill(servers, plain, [value])
    said = zbroker(f"schema infer {plain}", status=1)
    assert advice in said
    assert "msgpack" not in said


@formats()
@pytest.mark.parametrize("table", ["--csv", "--parquet out.parquet"])
def test_an_export_warns_unless_it_needs_no_fields(servers, plain, zbroker, table, value, advice):
    fill(servers, plain, [None, value, value], ["1", "2", "3"])
    command = f"consume {plain} --from earliest --until-end"
    assert zbroker(f"{command} {table}").count(advice) == 1
    assert GUIDE not in zbroker(f"{command} --csv --field _key --field _value")
    assert GUIDE not in zbroker(f"{command} --json")


@formats()
def test_a_query_advises_if_it_lacks_a_column(servers, plain, zbroker, value, advice):
    fill(servers, plain, [value])
    assert advice in zbroker("query", f"select amount from {plain}", status=1)


@pytest.mark.parametrize(
    ("value", "op"), [(CHANGE, "op"), (CHANGE_WITH_SCHEMA, "payload ->> 'op'")], ids=["bare", "schema"]
)
def test_a_count_of_changes_has_a_note_unless_the_query_asks_for_changes(servers, plain, zbroker, value, op):
    fill(servers, plain, [value, value, None], ["1", "1", "1"])
    count = f"select count(*) from {plain}"
    assert zbroker("query", count).count("envelope of Debezium") == 1
    assert GUIDE not in zbroker("query", f"{count} where ({op}) = 'c'")
    assert GUIDE not in zbroker("query", count, "--all-versions")
    zbroker(f"bridge topic:{plain} parquet:archive --group {plain} --until-end")
    assert "envelope of Debezium" in zbroker("query", count, "--archive", "archive")


@pytest.mark.parametrize("value", [ROW_WITH_SCHEMA, AVRO, PROTOBUF, b'{"op": "drill", "source": "hall", "after": 3}'])
def test_a_count_of_other_values_has_no_note(servers, plain, zbroker, value):
    fill(servers, plain, [value])
    assert GUIDE not in zbroker("query", f"select count(*) from {plain}")


@formats()
def test_a_new_archive_warns_but_not_of_binary_data(servers, plain, zbroker, value, advice):
    command = f"bridge topic:{plain} parquet:archive --group {plain} --until-end"
    fill(servers, plain, [value])
    assert zbroker(command).count(advice) == (value != PROTOBUF)
    fill(servers, plain, [value])
    assert GUIDE not in zbroker(command)


@formats()
def test_the_consoles_filter(value, advice):
    assert advice in Query("orders", where="amount > 5").misspelt([Record("orders", 0, 0, 0, None, value, ())])


# Clients ---


@formats("registry", "binary")
def test_a_consumer_advises_unless_it_has_its_own_function(servers, plain, value, advice):
    fill(servers, plain, [value])
    for deserializer in ("json", int):
        with (
            Consumer(servers, plain, start="earliest", until_end=True, deserializer=deserializer) as consumer,
            pytest.raises(SerializationError) as refused,
        ):
            list(consumer)
        assert (advice in str(refused.value)) == (deserializer == "json")


@formats("registry")
def test_a_worker(servers, plain, caplog, value, advice):
    fill(servers, plain, [value])
    with QueueWorker(servers, plain, queue=plain, deserializer="json") as worker:
        worker.run(print, until_empty=True)
    assert advice in caplog.text


# Stream apps ---


def failure_of(value, *value_type, step=lambda order: order, **options):
    app = App("totals")
    app.stream("orders", *value_type, **options).map(step).to("copies")
    with app.simulate() as simulation, pytest.raises(AppFailed) as failed:
        simulation.send("orders", value)
    return str(failed.value)


@formats()
def test_an_app_with_or_without_a_type(value, advice):
    assert failure_of(value, Order).count(advice) == 1
    assert failure_of(value, step=lambda order: order["id"]).count(advice) == 1


def test_a_typed_app_says_that_null_is_no_tombstone():
    assert TOMBSTONES in failure_of(b"null", Order)


def test_other_failures_of_an_app_get_no_advice():
    assert GUIDE not in failure_of(b'{"id": "one"}', Order)
    assert GUIDE not in failure_of(b"online", Order)
    assert GUIDE not in failure_of(AVRO, deserializer=int)
    assert GUIDE not in failure_of(PROTOBUF, bytes, step=int)
    assert GUIDE not in failure_of(CHANGE, step=lambda _: 1 / 0)
