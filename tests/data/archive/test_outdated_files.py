"""A query with an archive answers as the topic would, also after the topic's schema has changed."""

import msgspec
import pytest
from support.archives import change_a_bit, data_files
from support.protobuf import descriptor_set, encoded

import zbroker
from zbroker.data.archive import conversion, file_writer
from zbroker.data.archive.store import ArchiveError
from zbroker.data.bridge.parquet import partition
from zbroker.data.queries import outdated_files, views

DAY = 86_400_000
MARCH_3 = 1_772_496_000_000


def meter_set(**types):
    fields = [f'field {{name: "{name}" number: {at} type: TYPE_{types[name]}}}' for at, name in enumerate(types, 1)]
    return descriptor_set(f'name: "m.proto" syntax: "proto3" message_type {{name: "Meter" {" ".join(fields)}}}')


OLD = meter_set(volts="INT32")
NEW = meter_set(volts="INT32", kwh="DOUBLE")


def reading(volts=230, kwh=5):
    return encoded(NEW, "Meter", f"volts: {volts} kwh: {kwh}")


@pytest.fixture
def set_schema(admin, topic, tmp_path):
    def set_to(descriptors):
        path = tmp_path / "meter.desc"
        path.write_bytes(descriptors)
        admin.set_schema(topic, str(path), encoding="protobuf", message="Meter", force=True)

    return set_to


@pytest.fixture
def decoded(monkeypatch):
    """The numbers of the files that queries have decoded again."""
    numbers = []
    decode = outdated_files.OutdatedFiles.decode

    def counting(self, archive, file, *rest):
        numbers.append(file.number)
        return decode(self, archive, file, *rest)

    monkeypatch.setattr(outdated_files.OutdatedFiles, "decode", counting)
    return numbers


@pytest.fixture
def ask(archive, caplog):
    """Returns a query's rows and its notes."""

    def query(sql, **options):
        caplog.clear()
        return archive.query(sql, **options), caplog.text

    return query


@pytest.mark.parametrize("before", [None, OLD, meter_set(volts="INT32", kwh="SFIXED64")], ids=["none", "old", "type"])
def test_rows_equal_the_topics_and_no_file_changes(before, archive, set_schema, ask, decoded):
    if before:
        set_schema(before)
    with zbroker.Producer(archive.servers) as producer:
        for value in (reading(kwh=1.5), None, b'{"kwh": 2.5}'):
            producer.send(archive.topic, value, key=b"\xff", headers=[("a", b"1"), ("a", None)], partition=0)
    archive.catch_up()
    set_schema(NEW)
    archive.send(reading(), partition=0)
    archive.catch_up()
    archive.send(reading(), partition=0)
    stored = {path: path.read_bytes() for path in archive.root.rglob("*") if path.is_file()}
    own = "_key, _raw_key, _raw, _headers, _tombstone, _partition, _offset, epoch_ms(_timestamp), epoch_ms(_arrival)"
    sql = f"select kwh, volts, _misfits, {own} from T"
    rows, notes = ask(sql)
    assert [row[0] for row in rows] == [1.5, None, 2.5, 5, 5]
    assert (rows, notes) == (archive.query(sql, archive=""), "")
    assert decoded == [1]
    assert stored == {path: path.read_bytes() for path in archive.root.rglob("*") if path.is_file()}


def test_a_file_that_does_not_name_its_schema_is_decoded(archive, set_schema, ask, decoded, monkeypatch):
    monkeypatch.setattr(partition, "schema_digest", lambda _schema: None)
    set_schema(NEW)
    archive.send(reading())
    archive.catch_up()
    assert ask("select kwh from T") == ([(5,)], "")
    assert decoded == [1]


def test_a_renamed_field_has_all_values_and_its_old_name_keeps_the_stored(archive, set_schema, ask, monkeypatch):
    monkeypatch.setattr(file_writer, "GROUP_ROWS", 20)
    monkeypatch.setattr(outdated_files, "PIECE_RECORDS", 7)
    monkeypatch.setattr(conversion, "CELLS_MAX", 20)
    set_schema(OLD)
    archive.send(*map(reading, range(50)))
    archive.catch_up()
    set_schema(meter_set(voltage="INT32"))
    archive.send(reading(50))
    assert ask("select count(voltage) from T") == ([(51,)], "")
    rows, notes = ask("select voltage, volts from T order by 1")
    assert rows == [*((volts, volts) for volts in range(50)), (50, None)]
    assert "no longer has the field 'volts'" in notes


def test_only_needed_files_are_decoded_and_those_are_checked(archive, set_schema, ask, decoded):
    set_schema(OLD)
    for day in (0, 10):
        archive.send(reading(kwh=day), timestamp=MARCH_3 + day * DAY, partition=0)
        archive.catch_up()
    set_schema(NEW)
    change_a_bit(data_files(archive.folder)[0], "_raw")
    assert ask("select kwh from T where _timestamp > '2026-03-10'") == ([(10,)], "")
    assert ask("select kwh from T", start="2026-03-10") == ([(10,)], "")
    assert decoded == [2, 2]
    with pytest.raises(ArchiveError, match="is damaged"):
        ask("select kwh from T")


@pytest.mark.parametrize("before", [None, OLD], ids=["none", "old"])
def test_without_the_bytes_the_stored_columns_answer_with_a_note(before, archive, set_schema, ask):
    if before:
        set_schema(before)
    archive.send(reading())
    archive.catch_up("--no-raw")
    assert ask("from T select * exclude (_timestamp)")[1] == ""
    set_schema(NEW)
    rows, notes = ask("select volts, kwh from T")
    assert rows == [(before and 230, None)]
    assert "null in 1 archived file" in notes
    assert "--no-raw" in notes
    assert ask("select count(*) from T") == ([(1,)], "")


@pytest.mark.parametrize("removal", ["remove_schema", "delete_topic"])
def test_without_the_schema_the_stored_columns_answer_with_a_note(removal, archive, admin, set_schema, ask):
    set_schema(OLD)
    archive.send(reading())
    archive.catch_up()
    getattr(admin, removal)(archive.topic)
    rows, notes = ask("select volts from T")
    assert rows == [(230,)]
    assert "no Protobuf schema" in notes


def test_a_new_topics_schema_does_not_apply_to_a_deleted_topic(archive, admin, set_schema):
    set_schema(OLD)
    archive.send(reading())
    archive.catch_up()
    admin.delete_topic(archive.topic)
    admin.create_topic(archive.topic)
    set_schema(meter_set(pulses="INT32"))
    assert archive.query("select volts, pulses from T") == [(230, None)]


def test_json_needs_neither_decoding_nor_a_note(archive, admin, set_schema, ask, decoded):
    for options in ((), ("--no-raw",)):
        archive.send({"kwh": 1.5})
        archive.catch_up(*options)
    admin.set_schema(archive.topic, {"properties": {"kwh": {"type": "number"}}})
    assert ask("select sum(kwh) from T") == ([(3,)], "")
    assert decoded == []
    set_schema(NEW)
    assert ask("select sum(kwh) from T") == ([(3,)], "")


def test_messagepack_from_before_its_schema_is_decoded(archive, admin, topic):
    archive.send(*map(msgspec.msgpack.encode, (21.5, 53)))
    archive.catch_up()
    admin.set_schema(topic, {"type": "number"}, encoding="msgpack")
    assert archive.query("select _number from T order by 1") == [(21.5,), (53,)]


def test_the_reader_of_buckets_sees_each_record_once(archive, set_schema, monkeypatch):
    monkeypatch.setattr(views, "is_s3", lambda _location: True)
    set_schema(OLD)
    archive.send(reading(kwh=1))
    archive.catch_up()
    set_schema(NEW)
    archive.send(reading(kwh=2))
    assert archive.query("select kwh from T") == [(1,), (2,)]
    archive.catch_up()
    assert archive.query("select kwh from T") == [(1,), (2,)]
