"""Which records a new schema is tried on."""

from msgspec.structs import replace

from zbroker import Record, TopicSchema
from zbroker.client.admin import sampling, schema_operations
from zbroker.errors import OffsetOutOfRange
from zbroker.protocol.messages import Topic


def test_the_kept_records_are_read_if_retention_has_just_deleted_the_first():
    operation = sampling._read(Topic(name="readings"), 0, 0, 10, [].append)
    operation.send(None)
    (request,) = operation.send([OffsetOutOfRange("deleted", start=4, end=10)])
    assert request.message.offset == 4


def test_all_small_records_are_tried_and_the_newest_large_records():
    sample = schema_operations.Sample()
    half = bytes(schema_operations.LARGE_BYTES_MAX // 2)
    for partition, (time, value) in enumerate([(1, b"1"), (5, half), (3, half), (4, half), (2, None)]):
        sample.add(Record("t", partition, 0, time, None, value, ()))
    assert [record.timestamp for record in sample.records] == [1, 5, 4, 2]
    sample.add(Record("t", 0, 1, 6, None, 3 * half, ()))
    assert [record.timestamp for record in sample.records] == [1, 2, 6]


NUMBERS = TopicSchema('{"type": "number"}')
INTEGERS = TopicSchema('{"type": "integer"}')


def tried(values, schema, present):
    records = [Record("t", 0, at, 0, b"p%d\n" % at, value, ()) for at, value in enumerate(values)]
    return schema_operations.try_records("t", records, schema, present)


def test_a_record_that_did_not_fit_before_is_no_reason_to_refuse():
    values = [b"1", b"SENSOR ERROR", None]
    found = tried(values, INTEGERS, NUMBERS)
    assert (found.misfits, found.new_misfits) == (1, 0)
    assert "(1 did not fit the previous schema either)" in str(found)
    assert tried(values, INTEGERS, replace(NUMBERS, mode="warn")).new_misfits == 0
    assert tried(values, INTEGERS, None).new_misfits == 1


def test_a_refusal_names_the_keys_of_its_reasons():
    found = tried([b"1.5", *[b"SENSOR ERROR"] * 3], INTEGERS, NUMBERS)
    assert found.new_misfits == 1
    assert [str(one).partition(":")[0] for one in found.examples] == [r"key 'p0\n', partition 0, offset 0"]


def test_misfits_keep_the_same_schema_from_going_from_warn_to_refuse():
    assert tried([b"SENSOR ERROR"], NUMBERS, replace(NUMBERS, mode="warn")).new_misfits == 1
