"""`produce --csv` and `--jsonl` on files as people save them: the clean file's records, or a refusal with its cause."""

import contextlib
import csv
import io
import itertools
import json
import os
import random
import threading
from datetime import datetime, timedelta

import pytest

from zbroker.cli.loading import file_loading as load
from zbroker.formats import cells, columns
from zbroker.formats import row_times as times
from zbroker.formats.csv_input import CsvReader
from zbroker.formats.row_times import TimeReader
from zbroker.formats.rows import BadInput, ReadOptions
from zbroker.protocol.messages import TopicSchema

LIMIT = 4000
NAMED = {"key_field": "sensor", "time_fields": ("time",)}


class Sink:
    """Takes the place of the `RecordSender`."""

    limit = LIMIT

    def __init__(self, skips=False):
        self.skips, self.records, self.problems, self.notes = skips, [], {}, set()
        self.note, self.reject = self.notes.add, self.problems.__setitem__
        self.has_records = threading.Event()

    def send_many(self, _lines, values, keys, times):
        nothing = [None] * len(values)
        self.records += zip(keys or nothing, times or nothing, values, strict=True)
        if values:
            self.has_records.set()

    def count_done(self):
        pass

    @property
    def values(self):
        return [json.loads(value) for _, _, value in self.records]


def read(data, *, is_csv=True, skips=False, sink=None, **options):
    sink = sink or Sink(skips)
    source = io.BytesIO(data.encode() if isinstance(data, str) else data) if isinstance(data, str | bytes) else data
    load.load(source, sink, ReadOptions(**options), lambda *_: None, lambda _: None, is_csv=is_csv)
    return sink


def ms(text):
    return round(datetime.fromisoformat(text).timestamp() * 1000)


TABLE = [
    ["time", "sensor", "°C", "serial", "note"],
    ["2026-04-03T10:00:00Z", "oven-1", "81.5", "007", 'door open; "Süd", left'],
    ["2026-04-03T10:00:30Z", "öl", "-1234.25", "12", ""],
    ["2026-04-03T10:01:00Z", "oven-1", "", "12345678901234567890", "two\nlines"],
]
OBJECTS = [
    {"time": TABLE[1][0], "sensor": "oven-1", "°C": 81.5, "serial": "007", "note": TABLE[1][4]},
    {"time": TABLE[2][0], "sensor": "öl", "°C": -1234.25, "serial": "12", "note": None},
    {"time": TABLE[3][0], "sensor": "oven-1", "°C": None, "serial": TABLE[3][3], "note": "two\nlines"},
]
RECORDS = [
    (each["sensor"].encode(), ms(each["time"]), json.dumps(each, ensure_ascii=False, separators=(",", ":")).encode())
    for each in OBJECTS
]


def written(rows=TABLE, **dialect):
    text = io.StringIO()
    csv.writer(text, lineterminator="\n", **dialect).writerows(rows)
    return text.getvalue()


SAVED = {
    "clean": str.encode,
    "Excel": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "Windows-1252": lambda text: text.replace("\n", "\r\n").encode("cp1252"),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "no last line end": lambda text: text.rstrip("\n").encode(),
    "DOS": lambda text: text.encode() + b"\x1a",
}
TABLES = {
    "clean": written(),
    "tabs": written(delimiter="\t"),
    "quoted": written(quoting=csv.QUOTE_ALL),
    "German": written(delimiter=";").replace("81.5", "81,5").replace("1234.25", "1.234,25"),
    "thousands": written().replace("-1234.25", '"-1,234.25"'),
    "stated": "sep=|\n" + written(delimiter="|"),
    "title": "Ovens, hall 1\nDevice,XY-7\n\n" + written(),
    "padded title": written([["Ovens", "", "", "", ""], [""] * 5, *TABLE, [""] * 5], delimiter=";"),
    "not at A1": written([[""] * 7, *(["", *row, ""] for row in TABLE)]),
    "names": written([[" TIME", "Sensor\xa0", " °C ", "serial", "note"], *TABLE[1:]]),
    "joined": written(TABLE[:2]) + "\n" + written([TABLE[0], *TABLE[2:]]),
    "short row": written([*TABLE[:2], TABLE[2][:4], TABLE[3]]),
}
LISTS = {
    "lines": "".join(json.dumps(each, ensure_ascii=False) + "\n" for each in OBJECTS),
    "indented": "".join(json.dumps(each, ensure_ascii=False, indent=2) + "\n\n" for each in OBJECTS),
    "list": json.dumps(OBJECTS, ensure_ascii=False) + "\n",
    "web page": json.dumps(OBJECTS, ensure_ascii=False, indent="\xa0 ") + "\n",
    "names": json.dumps(OBJECTS, ensure_ascii=False, indent=1).replace('"sensor"', '"Sensor"') + "\n",
}


@pytest.mark.parametrize("saved", SAVED)
@pytest.mark.parametrize("chunk", [3, 1000])
def test_each_form_gives_the_records_of_the_clean_file(saved, chunk, monkeypatch):
    monkeypatch.setattr(load, "READ_SIZE", chunk)
    for name, text in TABLES.items():
        assert read(SAVED[saved](text), **NAMED).records == RECORDS, name
    for name, text in LISTS.items():
        assert read(SAVED[saved](text), is_csv=False, **NAMED).records == RECORDS, name


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("c\n1.10\n1e-05\n+2.5E+01\n.5\n\u22123\nn/a\n", "1.10 1e-05 2.5E+01 0.5 -3 null"),
        ("c\n21,5\n7\n", "21.5 7"),
        ("c,d\n1.234,x\n", "1.234"),
        ("c;d\n1.234;0,5\n", "1234"),
        ("c;d\n1,234;x\n0,5;x\n", "1.234 0.5"),
        ('c,d\n"1,234",0.5\n', "1234"),
        ("c;d\n1 234,5;x\n1'000;x\n", "1234.5 1000"),
        ("c,d\n+4930123456,1\n12,1\n", '"+4930123456" "12"'),
        ("c,d\n192.168.100.200,1\n", '"192.168.100.200"'),
        ("c,d\n12E3,1\n1234,1\n", '"12E3" "1234"'),
        ("c,d\nNA,1\nDE,1\n", '"NA" "DE"'),
        ("c,d\nTRUE,1\nfalse,1\n,1\n", "true false null"),
        ("c,d\n=\"007\",1\n'=A1,1\n'tis,1\n", '"007" "=A1" "\'tis"'),
        ("c,d\n100%,1\n", '"100%"'),
        ("c,d\n3.,x\n1.5,y\n", "3 1.5"),
        ('c,d\n"\'\tindented",1\n', '"\\tindented"'),
        ("Device,XY\nOperator,Bo\n\nc,d\n1,2\n3,4\n", "1 3"),
        ("c,d\n1,2\n\nx,5\n3,4\n", None),
        ("c,d\nx,y\n\nz,w\n", '"x" "z"'),
        ("c,d,e\n1,,\n2,,\n3,4,5\n", "1 2 3"),
        ("A title\nc,d,e\n1,,\n2,,\n3,,\n", "1 2 3"),
        (",c\n0,5\n1,6\n", "5 6"),
        ("c\n1.5e6\n3e6\n", "1.5e6 3e6"),
        ("c\n1e6\n200\n", "1e6 200"),
        ("c\n+012.50\n-000.25\n+ 1.5\n099.5\n", "12.50 -0.25 1.5 99.5"),
        ("c\n+0000123\n-0000012\n", "123 -12"),
        ("c\n5.\n1.e-05\n1.5D+03\n\u20132.5\n", "5 1e-05 1.5e+03 -2.5"),
        ("c;d\n1.234,50-;x\n+012,5;x\n", "-1234.50 12.5"),
        ("c,d\nNAN,1\nNAN,2\n", "null null"),
        ("c,d\n1.5,1\n-nan,2\n", "1.5 null"),
        ("c,d\n1.5,1\n----,2\n--.-,3\n", "1.5 null null"),
        ("d,c\n10:00,---\n10:10,---\n10:20,2.5\n", "null null 2.5"),
        ("c,d\nopen,1\n--,2\n", '"open" "--"'),
        ("c,d\n1e5,1\n2f3,1\n400,1\n512,1\n", '"1e5" "2f3" "400" "512"'),
        ("c,d\n08.30,1\n10.15,1\n", '"08.30" "10.15"'),
        ("c,d\n13.04.,1\n", '"13.04."'),
        ("c,d\n1.,1\n2.,1\n", '"1." "2."'),
        ("c\nAda Lovelace\nAlan Turing\n", '"Ada Lovelace" "Alan Turing"'),
        ("c\n1 234\n12 345\n", "1234 12345"),
        ("c\n3 Apr 2026\n4 Apr 2026\n", '"3 Apr 2026" "4 Apr 2026"'),
        ("c,d\nALL,x\n01,y\n02,z\n", '"ALL" "01" "02"'),
        ("Device,XY\n\nc,error\n1,2\n", "1"),
        ("c\nHall 1\nHall 2\n", '"Hall 1" "Hall 2"'),
        ("d,c\nAda,unknown\nBo,1990-01-02\n", '"unknown" "1990-01-02"'),
        ("d,c\r\r\noven,n/a\r\r\npress,2\r\r\n", "null 2"),
        ("d,c\n\noven,n/a\npress,2\n", "null 2"),
        ("Device,XY\r\r\n\r\r\nc,d\r\r\n1,2\r\r\n", "1"),
    ],
)
def test_what_a_column_holds(text, expected):
    if expected is None:
        with pytest.raises(BadInput, match="line 4: 'c' has 'x' among numbers"):
            read(text)
        return
    values = [json.loads(value, parse_float=lambda digits: [digits])["c"] for _, _, value in read(text).records]
    assert " ".join(value[0] if isinstance(value, list) else json.dumps(value) for value in values) == expected


@pytest.mark.parametrize(
    ("data", "options", "cause"),
    [
        ('a,b\nx,1\ny,"1,234"\n', {}, "line 3: 'b' has '1,234', which may be a fraction or thousands; give --decimal"),
        ("a;b\nx;1.234\n", {}, "line 2: .* --decimal"),
        ("a;b\nx;1,5\nx;2,5\nx;1.5\n", {}, "line 4: 'b' has '1.5', but its decimal mark is ','"),
        ("a,b\nx,1\nx,2\nx,ERR\n", {}, "line 4: 'b' has 'ERR' among numbers; --on-error skip leaves out"),
        ("a,b\n---,---\n1,2\n3,4\n", {}, "line 2: 'a' has '---' above its values; .* --skip-rows 1"),
        ("a,b\nx,1\nx,2\nx,1,5\n", {}, "line 4: found '5' in column 3"),
        ("a,b,c\nx,1,2\nx,1", {}, "line 3: found 'x,1', expected 3 cells"),
        ('a,b\nx,1\n"x,2\nx,3\n', {}, "line 3: a cell begins with a quote"),
        ("a,a\n1,2\n", {}, "line 1: 2 columns are called 'a'"),
        ("x,1\ny,2\n", {}, "line 1: found 'x,1', expected the columns' names"),
        ("oven,n/a\npress,2\n", {}, "line 1: .* --columns"),
        ("oven,on\npress,on\noven,off\n", {}, "line 1: .* --columns"),
        ("ms adc\n100 512\n200 498\n", {}, "line 2: found '100 512', .* --delimiter space"),
        ("time c\n12:00 21.5\n12:01 nan\n", {}, "--delimiter space"),
        ("# t c\n0 21,5\n1 21,6\n", {}, "--delimiter space"),
        ("1.0e+00 2.0e+00\n3.0e+00 4.0e+00\n", {}, "--delimiter space"),
        ("time [s] c\n0 1\n", {"delimiter": " "}, "line 1: .* 2 names with --columns"),
        ("Device,A\nSite,Hall\ntime,state\n12:00,on\n", {}, "line 2: .* --header-line 3 "),
        ("Device,A\nInterval,60\ntime,state\n12:00,on\n12:01,off\n", {}, "--header-line 3 "),
        ("Device,A\nSite,Hall\ntime,state\n12:00,on\n12:01,off\nEnd,ok\n", {}, "--header-line 3 "),
        ("# logger v1\n# every second\nt c\n1 2\n3 4\n", {}, "line 4: .* --delimiter space"),
        ("d,c\n\noven,ERR\npress,2\nmill,3\n", {}, "line 3: 'c' has 'ERR'"),
        ("t,c\ns,V\n,avg\n1,2\n", {}, "line 2: .* --skip-rows 2 "),
        ("d,c\r\r\noven,ERR\r\r\npress,2\r\r\nmill,3\r\r\n", {}, "line 3: 'c' has 'ERR'"),
        ("t,c\n1,2\n", {"columns": ("a", "b")}, "line 1: .* --skip-rows 1 "),
        ("1,2,3\n", {"columns": ("a", "b")}, "line 1: found '3' in column 3"),
        ("a,b\nü,1\n".encode("cp1252") + "Ł,2\n".encode(), {}, "line 3: .* neither all UTF-8"),
        ("a,,c\n1,2,3\n4,5,6\n", {}, "line 2: found '2' in column 2, which has no name"),
        ("a,,c\nu,v,w\nx,y,z\n", {}, "line 2: found 'v' in column 2, which has no name"),
        ("Title\na,b,\nr,,t\nu,v,w\nx,y,z\n", {}, "line 3: found 't' in column 3, which has no name"),
        ("a,b\nu,v,w\nx,y,z\n", {}, "line 2: found 'w' in column 3.* --header-line"),
        ("a,,\nu,v,w\nx,y,z\n", {}, "line 2: found 'v' in column 2.* --header-line"),
        ("a,\nu,v\nx,y\n", {}, "line 2: found 'v' in column 2, which has no name"),
        ("a,b\nu,v,w\nx,v,z\n", {}, "line 2: found 'w' in column 3"),
        ("a,,c\nu,v,none\nx,y,3\nq,r,4\n", {}, "line 2: "),
        ("a,b\nx,y\nb,a\nz,w\n", {}, "line 3: a second header"),
        ("a,b\nx,1\n", {"key_field": "k"}, "line 1: found no field 'k'; the fields are 'a', 'b'"),
        ("a,t\nx,\n", {"time_fields": ("t",)}, "line 2: 't' is empty"),
        ("a,b\nx,1\ny," + "z" * LIMIT + "\n", {}, "line 3: the row is too large"),
        ('{"a": 1}\n', {}, "use --jsonl"),
        (b"PK\x03\x04\x14\x00", {}, "a workbook"),
        ("a,b\nx,Ťuk\n".encode("cp1250"), {}, "line 2: .* --encoding"),
        ("a,b\nü,1\n".encode() + "ü,2\n".encode("cp1252"), {}, "line 3: .* neither all UTF-8"),
        ("a,b\n1,2\n", {"is_csv": False}, "line 1: found 'a,b', expected an object"),
        ('{"a": 1}\n{"a": None}\n', {"is_csv": False}, "line 2: .* true, false and null"),
        ('{"a": 1}\n{\n "a": 1,\n}\n', {"is_csv": False}, "line 2: the object is not JSON"),
        ('[{"a": 1},\n{"a": 2}', {"is_csv": False}, "the list of line 1 has no end"),
        ('{"a": 1}\n{"b": 1}\n', {"is_csv": False, "key_field": "a"}, "line 2: found no field 'a'"),
        ('{"a": [1]}\n', {"is_csv": False, "key_field": "a"}, "line 1: 'a' has .* expected text or a number"),
    ],
)
def test_a_bad_file_is_refused_with_its_cause_before_anything_is_sent(data, options, cause):
    sink = Sink()
    with pytest.raises(BadInput, match=cause):
        read(data, sink=sink, **options)
    assert sink.records == []


def test_the_options_that_refusals_name_decide():
    assert read("a;b\nx;1.234\n", decimal=",").values == [{"a": "x", "b": 1234}]
    assert read("a;b\nx;1,234\n", decimal=",").values == [{"a": "x", "b": 1.234}]
    assert read("a\n1\n2\nERR\n", text_fields=("a",)).values == [{"a": "1"}, {"a": "2"}, {"a": "ERR"}]
    assert read("x\nland,2025\nDE,1\n", header_line=2).values == [{"land": "DE", "2025": 1}]
    assert read("a\nПечь\n".encode("cp1251"), encoding="cp1251").values == [{"a": "Печь"}]
    both = read("Date;Time\n3.4.2026;12:00\n", time_fields=("date", "time"), time_zone="Europe/Berlin")
    assert both.records[0][1] == ms("2026-04-03T10:00Z")


TOA5 = (
    '"TOA5","hall","CR1000","1234","CR1000.Std.32","CPU:hall.CR1","5678","Min"\r\n'
    '"TIMESTAMP","RECORD","AirT","RH"\r\n"TS","RN","Deg C","%"\r\n"","","Avg","Smp"\r\n'
    '"2026-04-03 12:00:00",0,-3.5,"NAN"\r\n"2026-04-03 12:01:00",1,"INF","NAN"\r\n'
)


@pytest.mark.parametrize(
    ("units", "times"), [(",,kW,1", ("time",)), ("UTC,,,1", ("time",)), ("hh:mm,,kW,", ("time",)), (",,kW,1", ())]
)
def test_a_row_of_units_is_refused_with_the_option_that_skips_it(units, times):
    text = f"time,device,kw,factor\n{units}\n" + "2025-06-01T12:00Z,a,25,0.9\n" * 2
    with pytest.raises(BadInput, match=r"line 2: .* --skip-rows 1 "):
        read(text, time_fields=times)
    assert [row["kw"] for row in read(text, time_fields=times, skip_rows=1).values] == [25, 25]


def test_a_first_row_of_values_gets_no_advice_on_units():
    with pytest.raises(BadInput, match=r"line 2: .* no time zone.* or local$"):
        read("time,kw\n2025-06-01 12:00,-1\n2025-06-01 12:01,2\n", time_fields=("time",))


@pytest.mark.parametrize("options", [{}, {"skip_rows": 2}, {"header_line": 2, "skip_rows": 2}])
def test_a_toa5_file_loads(options):
    sink = read(TOA5, time_fields=("TIMESTAMP",), time_zone="UTC", **options)
    assert sink.values == [
        {"TIMESTAMP": "2026-04-03 12:00:00", "RECORD": 0, "AirT": -3.5, "RH": None},
        {"TIMESTAMP": "2026-04-03 12:01:00", "RECORD": 1, "AirT": None, "RH": None},
    ]
    assert sink.notes == {"'AirT' has 'INF', which becomes null, since JSON has no infinity"}


def test_a_toa5_file_whose_units_were_deleted_keeps_its_first_rows():
    lines = TOA5.splitlines(keepends=True)
    assert read("".join(lines[:2] + lines[4:]), header_line=2).values == read(TOA5).values
    assert read("TOA5,b\n1,2\n").values == [{"TOA5": 1, "b": 2}]


@pytest.mark.parametrize(
    ("text", "option"),
    [
        ("net weight\n12 kg\n13 kg\n", "--delimiter space"),
        ("part name\nBolt 12\nNut 8\n", "--delimiter space"),
        ("phone number\n030 123456\n040 654321\n", "--delimiter space"),
        ("position\n52.5 13.4\n48.1 11.5\n", "--header-line"),
        ("due,task\nsoon,a\n2026-04-03,b\n2026-04-04,c\n", "--skip-rows"),
        ("due,task\nanytime,a\n2026-04-03,b\n", "--skip-rows"),
        ("version,note\nlatest,a\n1.2.3,b\n1.2.4,c\n", "--skip-rows"),
        ("name,size\nshirt,XL\ncap,M\nshoe,42\n", "--header-line"),
        ("Device,A\nSite,Hall\nsensor,state\noven,on\n", "--header-line"),
        ("Device,A\nInterval,60\nsensor,state\noven,on\n", "--header-line"),
        ("Device,A\nDate,2026-04-03\nsensor,at\noven,12:00\nmill,12:01\n", "--header-line"),
        ("Ada,London\nBo,Oslo\n", "--columns"),
    ],
)
def test_a_layout_that_may_be_an_ordinary_table_loads_with_a_note(text, option):
    sink = read(text)
    (note,) = sink.notes
    assert option in note
    assert sink.values == list(csv.DictReader(io.StringIO(text)))
    assert read(text, header_line=1, delimiter=",").notes == set()


@pytest.mark.parametrize("text", ["a,b\nx,1\n", "a,b\nx,12:00\n", "a,b\nx,true\n", "a,1.,18-\nx,1,2\n"])
def test_a_header_above_values_needs_no_note(text):
    sink = read(text)
    assert (list(sink.values[0]), sink.notes) == (text.split()[0].split(","), set())


def test_a_pipe_that_pauses_before_its_first_values_is_not_misread_in_silence():
    def stream(*texts):
        notes = []
        parts = CsvReader(ReadOptions(), LIMIT, notes.append).read(texts, is_checked=False)
        return [json.loads(value) for rows in parts for value in rows.values], " ".join(notes)

    assert stream("Logger v1\n\n", "a,b\n", "1,2\n")[0] == [{"a": 1, "b": 2}]
    assert stream("Logger v1\na,b\n", "1,2\n")[0] == [{"a": 1, "b": 2}]
    assert "--skip-rows" in stream("t,c\ns,V\n", "1,2\n")[1]
    assert "--header-line" in stream("Device,A\nSite,Hall\n", "t,c\n1,2\n")[1]


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("1,2.5\n3,4\n", {"columns": ("a", "b")}),
        ("1;2,5\n3;4\n", {"columns": ("a", "b")}),
        ("a,b\n1,2.5\n3,4\n", {"columns": ("a", "b")}),
        ("A title\nx,y\n1,2.5\n3,4\n", {"columns": ("a", "b"), "skip_rows": 2}),
        ("A title\nx,x\n1,2.5\n3,4\n", {"columns": ("a", "b"), "header_line": 2}),
        ("a,b\ns,V\n,\n1,2.5\n3,4\n", {"skip_rows": 2}),
        ('a,b\r\r\n"in\ns",V\r\r\n1,2.5\r\r\n3,4\r\r\n', {"skip_rows": 1}),
        ("0,0\n" * 30_000 + "1,2.5\n3,4\n", {"columns": ("a", "b"), "skip_rows": 30_000}),
        ("sep=;\n1;2.5\n3;4\n", {"columns": ("a", "b")}),
        ("Device,A\nSite,Hall\na,b\n1,2.5\n3,4\n", {"header_line": 3}),
        ("  a    b\n  1  2.5\n  3    4 \n", {"delimiter": " "}),
        ("# a b\n1 2.5\n3 4\n", {"delimiter": " "}),
        ("a,b\n001,02.5\n003,04\n", {"number_fields": ("a", "b")}),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "",
)
def test_options_settle_a_layout(text, options, monkeypatch):
    monkeypatch.setattr(load, "READ_SIZE", 1000)
    sink = read(text, **options)
    assert (sink.values, sink.problems, sink.notes) == ([{"a": 1, "b": 2.5}, {"a": 3, "b": 4}], {}, set())


def test_what_only_seems_to_be_a_table_with_spaces_or_a_second_header_loads_with_its_option():
    assert read("total sales\n100 512\n", delimiter=";").values == [{"total sales": 100512}]
    assert len(read("due,task\nsoon,a\n2026-04-03,b\n", header_line=1).values) == 2
    assert len(read("a,b\nx,ERR\ny,1\n", text_fields=("b",)).values) == 2


@pytest.mark.parametrize("cells", ["12E3\n1234", "012.5\n013.5", "08.30\n10.15", "1.5\n007", "NA\nNA"])
def test_a_column_that_could_be_numbers_stays_text_with_a_note(cells):
    sink = read(f"c\n{cells}\n", header_line=1)
    (note,) = sink.notes
    assert [row["c"] for row in sink.values] == cells.split()
    assert "--number-field 'c'" in note
    assert not any(isinstance(row["c"], str) for row in read(f"c\n{cells}\n", number_fields=("c",)).values)


@pytest.mark.parametrize("text", ["„zu groß“", "Fuß…", "«\xa0café\xa0»", "Ø\xa012", "“CAFÉ”", "ÄÖÜß", "–„Öl“–", "3×½°"])
def test_ordinary_windows_1252_text_is_read(text):
    assert read(f"a,ä\n{text},1\n".encode("cp1252")).values == [{"a": text, "ä": 1}]


def test_a_single_column_with_spaces_and_readings_among_words_get_a_note():
    assert read("name state\noven on\n").notes == {
        "the table has only the column 'name state'; --delimiter space splits it"
    }
    assert "'c' stays text because of 'ERR'" in " ".join(read("c\n1.5\nERR\n").notes)


def test_data_that_is_skipped_and_zeros_that_are_dropped_are_named():
    assert "leaves out the values of line 3" in " ".join(read("Title\na,b\n1,2\n3,4\n", skip_rows=1).notes)
    assert read("c\n099.5\n100.5\n").notes == {"'c' is read as numbers, so '099.5' loses its first zeros"}


def test_the_key_of_an_object_is_the_text_of_its_field():
    for name in ("id", 'size in "'):
        for value, key in (("a", b"a"), (7, b"7"), (1.5, b"1.5"), (True, b"true"), (None, None)):
            assert read(json.dumps({name: value}), is_csv=False, key_field=name).records[0][0] == key


def test_what_is_assumed_is_said():
    assert [note.split(",")[0] for note in sorted(read("Title\na,b\nü,1\n".encode("cp1252")).notes)] == [
        "the header is in line 2",
        "the input is not UTF-8",
    ]
    assert read("a,b\n").notes == read("", is_csv=False).notes == {"the input has no rows"}


def test_a_bad_row_that_is_skipped_takes_no_good_one_with_it():
    table = read('n,t\n1,a\n"2,b\n3,c\n4,d,e\nfive,f\n6,"g"\n', skips=True)
    assert ([row["n"] for row in table.values], list(table.problems)) == ([1, 3, 6], [3, 5, 6])
    lines = '{"n": 1}\n{"n":\n{"n": 3}\n[{"n"\n{"n": 5}\nsix\n{\n "n": {\n  "m": ?\n }\n}\n{"n": 12}\n'
    objects = read(lines, is_csv=False, skips=True)
    assert ([row["n"] for row in objects.values], list(objects.problems)) == ([1, 3, 5, 12], [2, 4, 6, 7])


@pytest.mark.slow
@pytest.mark.parametrize("bad", ['{"n": None}', '{"n": x, "o": {"s": "}"}}', "{'n': 1}", '{"m": 1}', '{"n": [1]}'])
@pytest.mark.parametrize("form", ["[%s]", "%s\n"])
@pytest.mark.parametrize("chunk", [7, 1000])
def test_a_bad_object_takes_no_other_of_its_line_with_it(bad, form, chunk, monkeypatch):
    monkeypatch.setattr(load, "READ_SIZE", chunk)
    good = [{"n": n} for n in range(2000)]  # more than is kept while an object has no end
    objects = list(map(json.dumps, good))
    sink = Sink(skips=True)
    rejected = []
    sink.reject = lambda line, _: rejected.append(line)
    read(form % ",".join([objects[0], bad, bad, *objects[1:], bad]), is_csv=False, sink=sink, key_field="n")
    assert (sink.values, rejected) == (good, [1, 1, 1])
    assert [key for key, _, _ in sink.records] == [b"%d" % n for n in range(2000)]


def test_objects_that_cannot_be_told_from_a_bad_one_are_named():
    sink = read('{"n": 1} {"n": "2} {"n": 3}\n{"n": 4}\n', is_csv=False, skips=True)
    assert sink.values == [{"n": 1}, {"n": 4}]
    assert "the rest of the line" in sink.problems[1]


def test_an_object_that_is_far_too_large_is_skipped_unread(monkeypatch):
    monkeypatch.setattr(load, "READ_SIZE", 1000)
    sink = read('{"a": "' + "x" * 10 * LIMIT + '"}\n{"a": 1}\n', is_csv=False, skips=True)
    assert (sink.values, list(sink.problems)) == ([{"a": 1}], [1])
    assert "max_batch" in sink.problems[1]


@pytest.mark.slow
def test_the_last_row_of_a_long_file_counts_for_the_first(monkeypatch):
    monkeypatch.setattr(load, "READ_SIZE", 4096)
    sink = read("id;x\n" + "12;1.234\n" * 3000 + "007;0,5\n")
    assert (sink.values[0], len(sink.records)) == ({"id": "12", "x": 1234}, 3001)


@pytest.mark.parametrize("seed", range(3))
def test_any_table_that_python_writes_is_read_back(seed, monkeypatch):
    chance = random.Random(seed)
    monkeypatch.setattr(load, "READ_SIZE", chance.randrange(50, 5000))
    rows = [
        {
            "n": chance.randrange(-99, 99),
            "text": "<" + "".join(chance.choices('a,;"\n\t\f ü%\\', k=4)) + ">",
            "x": chance.random(),
        }
        for _ in range(700)
    ]
    for delimiter in ",;\t":
        assert read(written([list(rows[0]), *(row.values() for row in rows)], delimiter=delimiter)).values == rows


def test_a_pipe_that_pauses_is_streamed_and_keeps_its_types(monkeypatch):
    monkeypatch.setattr(load, "PIPE_WAIT_S", 0.01)
    sink, (out, into) = Sink(), os.pipe()

    def instrument():
        with open(into, "wb", buffering=0) as pipe:
            pipe.write(b"n,x,y\n1,2,\n")
            sink.has_records.wait(60)
            pipe.write(b"2,2.5,a\n007,3,b\n")

    writer = threading.Thread(target=instrument)
    writer.start()
    with open(out, "rb") as source:
        read(source, sink=sink)
    writer.join()
    assert sink.values == [{"n": 1, "x": 2, "y": None}, {"n": 2, "x": 2.5, "y": "a"}]
    assert "'n' has '007' among numbers" in sink.problems[4]


def streamed(*texts, **options):
    """Returns the values and the bad lines that a pipe has given by the time that it waits for more than the texts."""

    def pipe():
        yield from texts
        raise TimeoutError

    values, problems = [], {}
    with contextlib.suppress(TimeoutError):
        for rows in CsvReader(ReadOptions(**options), LIMIT, lambda _: None).read(pipe(), is_checked=False):
            for part in rows.split():
                values += map(json.loads, part.values)
                problems |= part.problems
    return values, problems


def test_a_stray_quote_does_not_hold_up_a_steady_pipe():
    values, problems = streamed("n,s\n1,a\n", '2,"b\n', "3,c\n", "4,d\n", "5,e\n", "6,f\n")
    assert [value["n"] for value in values] == [1, 3, 4, 5, 6]
    assert list(problems) == [3]


def test_a_cell_with_many_lines_may_arrive_slowly():
    lines = ["one, two\n", "three\n", *["four, five\n"] * 5]
    values, problems = streamed("n,s\n1,a\n", '2,"', *lines, 'end"\n')
    assert (values[1:], problems) == ([{"n": 2, "s": "".join(lines) + "end"}], {})


# Rulers ---


@pytest.mark.parametrize("ruler", ["-----,------,----", ",------,", "-,--,-"])
def test_a_ruler_above_totals_is_a_bad_row(ruler):
    text = f"oven,kwh,hours\na,1.5,2\nb,----,----\nc,2.5,1\n{ruler}\nTotal,4.0,3\n"
    sink = Sink()
    with pytest.raises(BadInput, match="line 5: found a ruler"):
        read(text, sink=sink)
    assert sink.records == []
    skipping = read(text, skips=True)
    assert (list(skipping.problems), [value["kwh"] for value in skipping.values]) == ([5], [1.5, None, 2.5, 4.0])
    assert streamed(*text.splitlines(True)) == (skipping.values, skipping.problems)


@pytest.mark.parametrize(
    ("text", "options", "second"),
    [
        ("c\n1.5\n----\n2.5\n", {}, [None]),
        ("c,d\n1.5,1\n--.-,--.-\n", {}, [None, None]),
        ("c,d\n1.5,1\n-,-\n", {}, [None, None]),
        ("c,d\nopen,on\n--,--\n", {}, ["--", "--"]),
        ("c,d\n1,2\n--,--\n", {"text_fields": ("c", "d")}, ["--", "--"]),
    ],
)
def test_missing_readings_and_text_are_no_ruler(text, options, second):
    assert list(read(text, **options).values[1].values()) == second


# Times ---


def dated(*days, is_csv=True, **options):
    text = "t,n\n" * is_csv + "".join(f"{day},1\n" if is_csv else f'{{"t": "{day}"}}\n' for day in days)
    return read(text, is_csv=is_csv, **{"time_fields": ("t",), "time_zone": "UTC", **options})


@pytest.mark.slow
@pytest.mark.parametrize("is_csv", [True, False])
@pytest.mark.parametrize("skips", [False, True])
@pytest.mark.parametrize(
    ("first", "last", "meant"),
    [
        ("02/03/2026", "14/03/2026", "2026-03-02T00:00Z"),
        ("02/03/2026", "03/14/2026", "2026-02-03T00:00Z"),
        ("2-3-2026 1:00 PM", "3-14-2026 1:00 PM", "2026-02-03T13:00Z"),
        ("Mon 02/03/2026 24:00", "Sat 14/03/2026 10:00", "2026-03-03T00:00Z"),
    ],
)
def test_a_later_row_decides_whether_the_day_comes_first(first, last, meant, skips, is_csv, monkeypatch):
    monkeypatch.setattr(load, "READ_SIZE", 1000)
    sink = dated(*[first] * 600, last, first, is_csv=is_csv, skips=skips)
    stamps = [stamp for _, stamp, _ in sink.records]
    assert (stamps[:600] + stamps[601:], sink.problems) == ([ms(meant)] * 601, {})


@pytest.mark.parametrize("is_csv", [True, False])
@pytest.mark.parametrize(
    "days",
    [
        ("02/03/2026", "03/03/2026"),
        ("02/03/2026", "14/03/2026", "03/14/2026"),
        ("14/03/2026", "02/03/2026", *["14/03/2026"] * 600, "03/14/2026"),
        ("02/03/2026", "14.03.2026", "14-03-2026", "2026/03/14"),
    ],
)
def test_dates_that_show_no_order_or_both_are_refused_before_anything_is_sent(days, is_csv, monkeypatch):
    monkeypatch.setattr(load, "READ_SIZE", 1000)
    sink = Sink()
    with pytest.raises(BadInput, match="'02/03/2026': the day or the month may come first"):
        dated(*days, is_csv=is_csv, sink=sink)
    assert sink.records == []


def test_an_impossible_date_decides_nothing():
    assert list(dated("02/03/2026", "31/02/2026", skips=True).problems) == [2, 3]


@pytest.mark.slow
def test_a_date_that_a_later_row_decides_is_checked_too():
    with pytest.raises(BadInput, match=r"line 2: .* skipped that time"):
        dated("03/08/2026 02:30", *["03/09/2026 02:30"] * 600, "03/14/2026 02:30", time_zone="America/New_York")


def test_a_streamed_pipe_knows_the_order_of_its_earlier_dates():
    days = ("t,n\n02/03/2026,1\n", "31/03/2026,2\n", "01/04/2026,3\n")
    values, problems = streamed(*days, time_fields=("t",), time_zone="UTC")
    assert ([value["n"] for value in values], list(problems)) == ([2, 3], [2])


@pytest.mark.parametrize(
    ("text", "options"),
    [
        *((text, {}) for text in ("2026-04-13T14:05:00Z", "2026-04-13 16:05+0200", "Mon, 13 Apr 2026 14:05:00 GMT")),
        *((f"1776089100{more}", {}) for more in ("", ".0", "000", "000000", "000000000")),
        *(
            (text, {"time_zone": "Europe/Berlin"})
            for text in ("13.04.2026 16:05", "4/13/2026 4:05:00 PM", "13/4/2026 16:05", "April 13, 2026 4:05 pm")
        ),
        ("13/04/26 14:05", {"time_format": "%d/%m/%y %H:%M", "time_zone": "UTC"}),
        ("46125,5868055556", {"time_format": "excel", "time_zone": "UTC"}),
    ],
)
def test_a_time_in_any_form(text, options):
    reader = TimeReader(ReadOptions(**options))
    assert [reader.read(text)] == reader.read_all([text], None, [1], {}) == [ms("2026-04-13T14:05Z")]


@pytest.mark.parametrize(
    "text", ["2026-03-29 24:00:00", "2026-03-29 24:00:00.000", "2026-03-29T24:00+02:00", "29.03.2026 24:00"]
)
def test_the_hour_24_is_the_midnight_that_ends_the_day(text):
    reader = TimeReader(ReadOptions(time_zone="Europe/Berlin"))
    assert reader.read_all([text], None, [1], {}) == [ms("2026-03-29T22:00Z")]


@pytest.mark.parametrize(
    ("text", "zone", "cause"),
    [
        ("2026-04-03 24:00:01", "UTC", "hour"),
        ("3 Apr 2026 24:00 PM", "UTC", "hour"),
        ("2026-04-03 24:00:00.05", "UTC", "hour"),
        ("03/04/2026 12:00", "UTC", "--time-format '%d/%m/%Y %H:%M' or '%m/%d/%Y %H:%M'"),
        ("03.04.26", "UTC", "--time-format"),
        ("2026-04-03 12:00", None, "--time-zone"),
        ("46125.5", "UTC", "excel"),
        ("2026040312", "UTC", "--time-format"),
        ("2026-03-29 02:30", "Europe/Berlin", "skipped that time"),
        ("2026-10-25 02:30", "Europe/Berlin", "twice; --in-order"),
        ("1969-12-31T00:00Z", None, "1970"),
    ],
)
def test_a_time_that_is_in_doubt_is_refused(text, zone, cause):
    with pytest.raises(ValueError, match=cause):
        TimeReader(ReadOptions(time_zone=zone)).read(text)


@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/St_Johns", "local"])
def test_many_times_at_once_are_those_of_one_at_a_time(zone):
    chance, reader = random.Random(zone), TimeReader(ReadOptions(time_zone=zone))
    for day, suffix in itertools.product(("2026-03-29", "2026-07-01", "2099-12-31"), ("", "Z", "+05:30")):
        texts = [
            f"{day}T{hour:02}:00:59.{chance.choice((999999, 1000 * chance.randrange(1000))):06}{suffix}"
            for hour in (0, 1, 4, 5) * 20
        ]
        assert reader.read_all(texts, None, range(80), {}) == [reader.read(text) for text in texts]


@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin", "America/Santiago", "Australia/Lord_Howe"])
def test_a_years_times_are_read_at_once_but_for_those_in_doubt(zone, monkeypatch):
    reader, certain, in_doubt = TimeReader(ReadOptions(time_zone=zone)), {}, []
    for hour in range(8760):
        text = str(datetime(2026, 1, 1, 0, 15) + timedelta(hours=hour))
        try:
            certain[text] = reader.read(text)
        except ValueError:
            in_doubt.append(text)
    assert bool(in_doubt) == (zone != "UTC")
    for text in in_doubt:
        reader.read_all(["2026-01-01 00:15:00", text], None, [1, 2], problems := {})
        assert list(problems) == [2]
    monkeypatch.delattr(TimeReader, "read")
    assert reader.read_all(list(certain), None, range(8760), {}) == list(certain.values())


def test_the_order_of_each_key_decides_the_hour_that_repeats():
    rows = [f"2026-10-25 {time},{key}\n" for time in ("02:00", "02:30", "02:00", "02:30", "03:00") for key in "ab"]
    sink = read("time,sensor\n" + "".join(rows), time_zone="Europe/Berlin", in_order=True, **NAMED)
    assert [time for _, time, _ in sink.records] == [ms("2026-10-25T00:00Z") + n // 2 * 1_800_000 for n in range(10)]


@pytest.mark.parametrize("cell", ["open", "1.5"])
def test_joined_files_of_a_data_frame_have_no_row_of_names(cell):
    one = f",door,state\n0,{cell},{cell}\n"
    assert read(one + one).values == read(one).values * 2


def test_an_empty_key_is_no_key_in_both_formats():
    from_csv, from_json = read("k,v\n,1\n", key_field="k"), read('{"k":""}\n', is_csv=False, key_field="k")
    assert (from_csv.records[0][0], from_json.records[0][0]) == (None, None)


def test_half_a_surrogate_pair_is_refused_with_its_cause():
    with pytest.raises(BadInput, match="half of a character"):
        read('{"k":"\\ud800"}\n', is_csv=False)


@pytest.mark.parametrize(
    ("pattern", "matches", "others"),
    [
        (columns._INTEGERS, ["1\n\n-2\n"], ["1\n2", "-\n"]),
        (columns._PLAIN["."], ["1.5\n\n2\n"], ["3.\n", "1\n2"]),
        (times._ALL_WITH_ZONE, ["2026-04-03T10:00:00.5Z\n"], ["2026-04-03T10:00:00.Z\n", "2026-04-03T10:00:00"]),
        (times._ALL_WITHOUT_ZONE, ["2026-04-03 10:00:00\n"], ["2026-04-03 10:00:00.\n", "2026-04-03 10:00:00"]),
        (cells._UNUSUAL, ["0", "00", "-0.5"], ["0x"]),
    ],
    ids=["integers", "fractions", "times with a zone", "times without a zone", "unusual numbers"],
)
def test_possessive_groups_give_back_a_failed_repetition_before_python_3_11_5(pattern, matches, others):
    assert [text for text in (*matches, *others) if pattern.fullmatch(text)] == matches


def test_rows_get_the_encoding_of_the_schema():
    schema = TopicSchema("{}", "msgpack")
    assert read("a\n5\n", schema=schema).records == [(None, None, b"\x81\xa1a\x05")]
    sink = read(f'[{{"a":1}},{{"a":{2**70}}},{{"a":3}}]', is_csv=False, skips=True, schema=schema, key_field="a")
    assert sink.records == [(b"1", None, b"\x81\xa1a\x01"), (b"3", None, b"\x81\xa1a\x03")]
    assert "cannot hold it" in sink.problems[1]


@pytest.mark.parametrize(("delimiter", "mark"), [(",", "."), (";", ","), ("\t", "."), (" ", ".")])
@pytest.mark.parametrize("names", [("1", "2", "3"), ("north wall", "door", "roof")])
def test_row_names_of_r_get_a_column_of_their_own(delimiter, mark, names):
    rows = [['"celsius"', '"state"'], *([f'"{name}"', f"20{mark}5", '"on"'] for name in names)]
    sink = read("".join(delimiter.join(row) + "\r\n" for row in rows))
    assert [(str(value.pop("index")), value) for value in sink.values] == [
        (name, {"celsius": 20.5, "state": "on"}) for name in names
    ]
    assert any("row names" in note for note in sink.notes)


@pytest.mark.parametrize(
    "text", ["a,b\n1,20,41\n2,21,42\n", '"a","b"\n"1","20","41"\n"2","21","42"\n', '"a","b"\n"x",20,41\n"x",21,42\n']
)
def test_a_header_that_lacks_its_first_or_its_last_name_is_refused_with_advice_for_both(text):
    with pytest.raises(BadInput, match=r"name the column.*first column.*--header-line 1 --columns index,a,b"):
        read(text)
    assert [value["a"] for value in read(text, header_line=1, columns=("index", "a", "b")).values] == [20, 21]


def test_one_error_names_all_mixed_columns():
    text = "a,b c,d,e\n1,1,1,1\n2,2,2,2\n3,off,3,3\n4,4,4,?\nERR,5,5,5\n"
    with pytest.raises(BadInput) as caught:
        read(text)
    assert str(caught.value).startswith("line 4: 'b c' has 'off' among numbers")
    assert "'e' has '?' among numbers (line 5), 'a' has 'ERR' among numbers (line 6)" in str(caught.value)
    assert str(caught.value).endswith("add --text-field a --text-field 'b c' --text-field e")
    assert len(read(text, text_fields=("a", "b c", "e")).values) == 5


@pytest.mark.parametrize(
    ("zone", "time", "offset"),
    [("America/Los_Angeles", "2010-03-14 02:00", "-08:00"), ("Europe/Berlin", "2026-03-29 02:30", "+01:00")],
)
def test_the_advice_for_a_skipped_hour_has_the_zones_winter_offset(zone, time, offset):
    text = f"time,celsius\n{time},1\n"
    with pytest.raises(BadInput) as caught:
        read(text, time_fields=("time",), time_zone=zone)
    assert f"--time-zone {offset}" in str(caught.value)
    assert len(read(text, time_fields=("time",), time_zone=offset).values) == 1


@pytest.mark.parametrize(("loaded_lines", "count"), [(0, 2), (3, 1), (4, 0)])
def test_a_later_load_repeats_no_note_on_the_loaded_lines(loaded_lines, count):
    data = "Logger 7\nplace;celsius\nhall;1,5\nküche;2,5\nyard;3,5\n".encode("cp1252")
    assert len(set(read(data, loaded_lines=loaded_lines).notes)) == count


@pytest.mark.parametrize(("fields", "is_noted"), [(("datum",), True), (("Datum", "Uhrzeit"), False)])
def test_a_date_without_the_time_of_day_beside_it_gets_a_note(fields, is_noted):
    sink = read("Datum;Uhrzeit;T\n21.12.2026;10:00:00;1,5\n", time_fields=fields, time_zone="UTC")
    assert any("midnight; to add the times of day in 'Uhrzeit'" in note for note in sink.notes) == is_noted


def test_one_failed_reading_casts_no_doubt_on_the_header():
    notes = []
    texts = ["sensor,temp\na,1.5\nb,2.5\nc,ERR\nd,3.5\n"]
    list(CsvReader(ReadOptions(), LIMIT, notes.append).read(texts, is_checked=False))
    assert notes == []


@pytest.mark.parametrize("title", ["", "Oven test\n"])
@pytest.mark.parametrize("delimiter", ";\t|")
def test_a_decimal_comma_in_each_row_is_no_delimiter_although_a_row_is_short(title, delimiter):
    table = ";day;kwh;note\n0;14/03/2026;1.204,5;door open\n1;02/04/2026;7,25\n".replace(";", delimiter)
    assert [(row["kwh"], row["note"]) for row in read(title + table).values] == [(1204.5, "door open"), (7.25, None)]


@pytest.mark.parametrize(
    ("data", "options", "keys"),
    [
        ("k,v\n1.0,a\n,b\n-2.00,c\n1.50,d\n1e+16,e\n", {}, [b"1", None, b"-2", b"1.50", b"%d" % 10**16]),
        ("k;v\n1,0;a\n1,5;b\n", {}, [b"1", b"1,5"]),
        ("k,v\n1.0,a\n", {"text_fields": ("k",)}, [b"1.0"]),
        ("k,v\n1.0,a\n007,b\n", {}, [b"1.0", b"007"]),
        ("k;v\n1,0;a\n", {"keeps_key_spelling": lambda: True}, [b"1,0"]),
        ('{"k": 1.0} {"k": "1.0"} {"K": 2.0} {"k": NaN}', {"is_csv": False}, [b"1", b"1.0", b"2", None]),
    ],
)
def test_a_whole_number_gives_the_key_of_an_integer_and_text_stays(data, options, keys):
    assert [key for key, _, _ in read(data, key_field="k", **options).records] == keys


@pytest.mark.parametrize("chunk", [*range(1, 12), 1000])
def test_nan_and_infinity_in_objects_become_null(monkeypatch, chunk):
    monkeypatch.setattr(load, "READ_SIZE", chunk)
    sink = read('{"a": NaN, "NaN": "Infinity", "b": 1.10}\n', is_csv=False)
    assert (sink.records[0][2], sink.notes) == (b'{"a":null,"NaN":"Infinity","b":1.10}', set())
    sink = read('{"a": [{},-Infinity,{},NaN,{}]}\n', is_csv=False)
    assert sink.values == [{"a": [{}, None, {}, None, {}]}]
    assert "-Infinity, which becomes null" in sink.notes.pop()
