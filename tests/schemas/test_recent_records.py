"""Which records a new schema is tried on."""

from zbroker.client.admin import schema_operations
from zbroker.errors import OffsetOutOfRange
from zbroker.protocol.messages import Topic


def test_the_kept_records_are_read_if_retention_has_just_deleted_the_first():
    operation = schema_operations._read(Topic(name="readings"), 0, 0, 10)
    next(operation)
    (request,) = operation.send([OffsetOutOfRange("deleted", start=4, end=10)])
    assert request.message.offset == 4
