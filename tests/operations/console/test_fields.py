"""Fields as columns, and the filter language. No node is needed."""

import json
import random
import re
import tracemalloc

import msgpack
import pytest

from zbroker.client.records import Record
from zbroker.errors import InvalidRequest
from zbroker.formats import filters
from zbroker.operations.console import forms
from zbroker.operations.console.query import Query
from zbroker.operations.console.views import to_json

OVEN = {
    "celsius": 90.5, "sensor": "oven-1", "id": 2**53 + 1, "on": True, "fault": None, "volts": "229.5",
    "place": {"hall": "Nord", "row.seat": 4}, "tags": ["hot", 7], "air °C": -3, "at": 1_700_000_000_000,
    "made": "2023-11-14T23:13:20+01:00", "local": "2023-11-14 23:13:20", "say": 'a "b" \\c', "and": 1,
}  # fmt: skip
MATCHING = [
    'celsius > 90 and sensor = "oven-1"', "celsius>=90.5 AND sensor=='oven-1'", "sensor = “oven-1”", "celsius < 1e2",
    "id = 9007199254740993", "on = true && fault = null", "volts > 30", 'place.hall = "Nord"', "place.row.seat = 4",
    "`air °C` <= -3", "`and` = 1", 'tags contains "hot"', "tags contains 7", 'sensor contains "ven"', "fault exists",
    "not gone exists", 'sensor in ("a", "oven-1")', '@key = "k1"', "sensor != 5", 'sensor > "oven-0"',
    "celsius > 99 and on = true or id > 0", "not (celsius > 99 or id < 0)", 'at = "2023-11-14 22:13:20Z"',
    'made = "2023-11-15 03:43:20+05:30"', 'local = "2023-11-14 23:13:20+01:00"', 'at > "2023-11-14"',
    r'say = "a \"b\" \c"', "celsius\u00a0>\u00a090", "  ",
]  # fmt: skip
NOT_MATCHING = [
    "celsius > 90.5", "id = 9007199254740992", "on = 1", "`and` = true", "gone != 1", "gone = null", "sensor > 1",
    'celsius = "90.5"', 'sensor = "Oven-1"', "celsius > 99 and (on = true or id > 0)", "not celsius > 1 and id < 0",
    'tags contains "ho"', "celsius contains 9", "sensor.x exists", 'made < "2023-11-14 22:13:20Z"', '@key != "k1"',
]  # fmt: skip


def passes(where, value):
    return bool(Query("t", where=where).matching([Record("t", 0, 0, 0, b"k1", value, ())]))


@pytest.mark.parametrize("form", ["JSON", "indented, with a byte order mark and NaN", "MessagePack", "large"])
def test_each_form_of_a_value_passes_the_same_filters(form):
    value = {
        "JSON": json.dumps(OVEN).encode(),
        "MessagePack": msgpack.packb(OVEN),
        "large": json.dumps({"picture": "A" * 300_000} | OVEN).encode(),
    }.get(form) or json.dumps(OVEN | {"x": float("nan")}, indent=2).encode("utf-8-sig")
    assert [where for where in MATCHING if not passes(where, value)] == []
    assert [where for where in NOT_MATCHING if passes(where, value)] == []


@pytest.mark.parametrize(
    "value", [None, b"", b"on", b"\xff", b"[" * 9000, b"\x81\x80\x01", b"\x81\xa1a\xdd\xff\xff\xff\xff", b"9" * 9000]
)
def test_a_value_without_fields_fails_a_comparison_and_has_no_cells(value):
    assert (passes("a > 0", value), passes("not a > 0", value), forms.cells_of(value)) == (False, True, [])


ERRORS = {
    "sensor = oven-1": "found `oven-1` at character 10, expected a number, true, false, null, or a text in quotes",
    "celsius >": "found the end, expected a number",
    "celsius > 90,5": "found `,` at character 13",
    "oven": "use Contains",
    'a = "x': "the quote at character 5 is not closed",
    "(a = 1": "expected `and`, `or` or `)`",
    "a = 1 b = 2": "found `b` at character 7, expected `and`, `or` or the end",
    "a = 1 and": "expected a field",
    "a > true": "only these have an order",
    "a in 1": "a list",
    "(" * 900 + "a = 1": "at most 16 deep",
    "not " * 400 + "a = 1": "at most 16 deep",
    " or ".join(["a = 1"] * 51): "more than 50 comparisons",
    f"a in ({'1,' * 50}1)": "more than 50 comparisons",
    "a" * 201 + " = 1": "at most 200 characters",
    "a = 1" + " " * 2000: "may have 2,000",
}


def test_a_malformed_filter_says_what_is_expected_where():
    for where, sentence in ERRORS.items():
        with pytest.raises(InvalidRequest) as refusal:
            Query("t", where=where).partitions(1)
        assert sentence in str(refusal.value)


def test_any_words_are_a_filter_or_are_refused():
    chance, outcomes = random.Random(1), set()
    words = re.findall(r"\S+", r'a ( ) , = < != not and or in contains exists 1 null @key " ` \ ! 1e999 "0001-01-01"')
    for _ in range(4000):
        text = "a " + " ".join(chance.choices(words, k=chance.randrange(1, 6)))
        try:
            outcomes.add(filters.parse_filter(text).test({"a": chance.choice([1, "x", [1], None, 10**400])}, None))
        except InvalidRequest:
            outcomes.add("refused")
    assert outcomes == {True, False, "refused"}


def test_a_large_value_is_filtered_without_decoding_its_other_fields():
    value = b'{"rest": [%b[]], "a": 1}' % (b"[]," * 500_000)
    tracemalloc.start()
    try:
        assert passes("a = 1 and not rest contains 1", value)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_cells_are_exact_and_only_times_are_times():
    value = rb"""{"id": 9007199254740993, "total": 17.50, "ean": 1700000000123, "createdAt": 1700000000, "start": 3,
        "sent": "2023-11-14T22:13:20.5Z", "local": "2023-11-14 22:13", "\ud800": "\u202e", "x": NaN, "y": {}}"""
    assert json.loads(to_json(forms.cells_of(value))) == [
        ["id", "number", "9007199254740993", None], ["total", "number", "17.50", None],
        ["ean", "number", "1700000000123", None], ["createdAt", "number", "1700000000", 1_700_000_000_000],
        ["start", "number", "3", None], ["sent", "text", "2023-11-14T22:13:20.5Z", 1_700_000_000_500],
        ["local", "text", "2023-11-14 22:13", None], ["\\ud800", "text", "\\u202e", None],
        ["x", "number", "NaN", None], ["y", "other", "{}", None],
    ]  # fmt: skip


def test_a_row_has_few_and_short_cells():
    cells = forms.cells_of(json.dumps({f"{n}{'n' * 300}": [["v" * 9] * 20] for n in range(50)}).encode())
    assert (len(cells), {(len(cell.name), len(cell.text)) for cell in cells}) == (30, {(200, 121)})
