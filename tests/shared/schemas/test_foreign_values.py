"""Which format a value seems to have. Values that readers understand, and plain text, must get no advice."""

import json
import re
import struct
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.foreign_values import AVRO, CHANGE, CHANGE_WITH_SCHEMA, PROTOBUF, ROW_WITH_SCHEMA

from zbroker.formats.values import looks_like
from zbroker.protocol.messages import TopicSchema
from zbroker.shared.schemas.foreign_values import ADVICE, NULL_ADVICE, format_of
from zbroker.streams.task.causes import VALUE_MAX

ROOT = Path(__file__).parents[3]
SEEMS = {
    "envelope": [CHANGE, CHANGE_WITH_SCHEMA, ROW_WITH_SCHEMA],
    "registry": [AVRO, b'\0\0\1\x86\xa1{"celsius": 21.5}', b"\0\0\0\0\7\0" + PROTOBUF],
    "binary": [
        PROTOBUF,
        b"\x0d" + struct.pack("<f", 21.6),
        b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR",
        struct.pack(">q", 1_700_000_000_000),
        struct.pack("<fff", 21.5, 1, 2),
        bytes(12),
    ],
    None: [
        None,
        b"",
        b"null",
        b"online\r\n",
        b"\t25 \xc2\xb0C",
        b"25 \xb0C\0",
        b"\x1b[31mfailed\x1b[0m",
        "21.5".encode("utf-16"),
        b'{"celsius": 21',
        b'{"schema": "v2", "payload": {"celsius": 21.5}}',
        b'{"op": "move", "source": "shelf-1", "before": 3, "after": 4}',
        b"[" * 100_000,
        msgspec.msgpack.encode({"celsius": 0.0}),
    ],
}


@pytest.mark.parametrize("expected", SEEMS)
def test_formats_are_told_apart(expected):
    assert [value for value in SEEMS[expected] if looks_like(value) != expected] == []


@given(st.dictionaries(st.text(), st.none() | st.floats() | st.text() | st.lists(st.booleans())))
def test_no_plain_object_is_foreign(fields):
    assert looks_like(json.dumps(fields, ensure_ascii=False).encode()) is None
    assert looks_like(msgspec.msgpack.encode(fields)) is None


def test_most_values_decide_and_tombstones_do_not_count():
    assert format_of([PROTOBUF, b"{}", b"{}"]) is None
    assert format_of([*[None] * 100, b"{}", AVRO, AVRO]) == "registry"
    assert format_of([]) is None


def test_a_schema_explains_binary_data_and_no_prefix():
    assert [format_of([value], TopicSchema("{}", "msgpack")) for value in (PROTOBUF, AVRO)] == [None, "registry"]


@pytest.mark.parametrize("advice", [*ADVICE.values(), NULL_ADVICE], ids=[*ADVICE, "null"])
def test_advice_names_guides_that_exist_and_fits_into_an_apps_error(advice):
    guides = re.findall(r"docs/\S+\.md", advice)
    assert guides
    assert all((ROOT / guide).is_file() for guide in guides)
    assert len(advice) <= VALUE_MAX
