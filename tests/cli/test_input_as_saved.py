"""The input of `produce` as Windows, editors, spreadsheets and instruments write it, in chunks of any size."""

import io
import json
from types import SimpleNamespace

import pytest

from zbroker.cli.commands import produce
from zbroker.formats.file_text import TextDecoder
from zbroker.formats.record_format import RecordSplitter
from zbroker.formats.text_input import SurpriseFinder

LIMIT = 2000


class Sink:
    """Takes the place of the `RecordSender`, and skips what is wrong."""

    limit = LIMIT

    def __init__(self):
        self.records, self.problems = [], []

    def send_many(self, _numbers, values, keys):
        self.records += zip(keys or [None] * len(values), values, strict=True)

    def send(self, _number, record):
        self.records.append((record.key, record.value))

    def reject(self, number, problem):
        self.problems.append(f"{number}: {problem}")

    def count_done(self):
        pass


def read(data, *, as_json=False, separator=None, text=False, chunk=1 << 20):
    sink, stream = Sink(), io.BytesIO(data)
    source = SimpleNamespace(read=lambda _size: stream.read(chunk))
    if as_json:
        produce._send_json(source, sink, LIMIT, lambda *_: None)
    else:
        send = produce._choose_format(separator, text=text)
        prepare = TextDecoder().feed if text else None
        produce._send_all(
            produce._chunks(source, produce.READ_SIZE),
            RecordSplitter(b"\n", LIMIT),
            sink,
            send,
            prepare,
            lambda *_: None,
        )
    return sink.records, sink.problems


FORMS = {
    "clean": str.encode,
    "Excel": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-be"),
    "blank lines": lambda text: ("\n" + text.replace("\n", "\n \xa0\n")).encode(),
    "joined files": lambda text: b"".join(line.encode("utf-8-sig") for line in text.splitlines(True)),
    "no last line end": lambda text: text.rstrip().encode(),
}
ROWS = [{"key": "öl", "value": {"°C": 81.5, "at": ["}", '"{']}}, {"key": "b", "value": "x"}]
RECORDS = [("öl".encode(), '{"°C":81.5,"at":["}","\\"{"]}'.encode()), (b"b", b"x")]
LAYOUTS = {
    "lines": "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS),
    "indented": "".join(json.dumps(row, ensure_ascii=False, indent=2) + "\n" for row in ROWS),
    "two on a line": " ".join(json.dumps(row, ensure_ascii=False) for row in ROWS) + "\n",
    "commas": "".join(json.dumps(row, ensure_ascii=False) + ",\n" for row in ROWS),
    "list": json.dumps(ROWS, ensure_ascii=False) + "\n",
    "indented list": json.dumps(ROWS, ensure_ascii=False, indent="\t") + "\n",
    "web page": json.dumps(ROWS, ensure_ascii=False, indent="\xa0 ") + "\n",
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("chunk", [1, 3, 1000])
def test_each_form_gives_the_records_of_the_clean_file(form, chunk):
    for layout in LAYOUTS.values():
        assert read(FORMS[form](layout), as_json=True, chunk=chunk) == (RECORDS, [])
    table = FORMS[form]("oven,81.5\n,\nöl,a,b\n")
    assert read(table, separator=b",", text=True, chunk=chunk) == ([(b"oven", b"81.5"), ("öl".encode(), b"a,b")], [])


def test_a_value_keeps_its_digits():
    assert read(b'{"value": {"a": 1.10, "b": 1e999}}\n{"value": {}}', as_json=True)[0] == [
        (None, b'{"a":1.10,"b":1e999}'),
        (None, b"{}"),
    ]


def test_raw_bytes_stay_and_only_a_line_without_key_and_value_is_left_out():
    assert read(b"\xef\xbb\xbfa\r\n\n\xff\rb")[0] == [(None, b"\xef\xbb\xbfa\r"), (None, b""), (None, b"\xff\rb")]
    assert read(b"a,1\r\n\r\n,\n\n", separator=b",") == ([(b"a", b"1\r"), (b"", b"")], [])


@pytest.mark.parametrize(
    ("broken", "cause"),
    [
        (b'{"value": "cut', "is not JSON"),
        (b'{\n "value": "cut",', "is it cut off?"),
        (b"[INFO started", "expected an object"),
        (b'[{"key": "k"}]', "element 1 of the list: the field 'value' is missing"),
        (b'{"value": "\xe4"}', "0xe4, expected UTF-8"),
        (b'{"value": {"a": "\xe4"}}', "0xe4, expected UTF-8"),
        (b'{"value": {"a": NaN}}', "NaN"),
        ('{"value":\xa0"a"}'.encode(), "\\xa0"),
        (b'{"value": {"base64": "YQ==", "type": "png"}}', "unknown field 'type'"),
        (b'{"celsius": 81.5}', "use --jsonl instead of --json"),
        (b'{"value": {"a": ' + b"[" * 200 + b"]" * 200 + b"}}", "more than 200 levels"),
        (b'{"value": [\n' + b" 1,\n" * LIMIT + b" 1]}", "too large"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_broken_json_names_its_cause_and_spares_its_neighbours(broken, cause):
    records, (problem,) = read(b'{"value": "a"}\n' + broken + b'\n{"value": "b"}\n', as_json=True)
    assert records == [(None, b"a"), (None, b"b")]
    assert problem.startswith("2: ")
    assert cause in problem


def test_what_is_cut_off_at_the_end_is_reported():
    assert "is not JSON" in read(b'{\n"value": "a"\n', as_json=True)[1][0]
    with pytest.raises(produce.RecordFailed, match="UTF-16"):
        read("ab\n".encode("utf-16")[:-1], text=True)


def test_text_in_another_encoding_is_refused_by_its_line():
    records, problems = read("a\n\nöl\nb\n".encode("cp1252"), text=True)
    assert records == [(None, b"a"), (None, b"b")]
    assert problems == ["3: found the byte 0xf6, expected UTF-8; save the input as UTF-8"]


@pytest.mark.parametrize(
    ("data", "causes"),
    [
        (b"a\nb\n", []),
        (b"\xef\xbb\xbfa\r\nb\r\n", ["byte order mark", "CR LF"]),
        (b"\xef\xbb\xbfa", ["byte order mark"]),
        (b"1\r2\r3\r", ["CR alone"]),
        (b"a\nb\r\nc\r\n", ["CR LF"]),
        ("ab\r\nc".encode("utf-16-le"), ["UTF-16"]),
    ],
)
@pytest.mark.parametrize("chunk", [2, 5, 100])
def test_each_surprise_in_raw_bytes_is_said_once(data, causes, chunk):
    finder = SurpriseFinder()
    said = " ".join(finder.feed(data[at : at + chunk]) or "" for at in [*range(0, len(data), chunk), len(data)])
    assert [
        cause for cause in ("byte order mark", "CR LF", "CR alone", "UTF-16") for _ in range(said.count(cause))
    ] == causes


@pytest.mark.parametrize(
    ("cut", "complete"), [('[{"val', 0), ('[{"value": "a"}', 1), ('[{"value": "a"},', 1), ('[{"value":', 0)]
)
@pytest.mark.parametrize("good", [1, 3])
def test_a_list_that_is_cut_off_takes_no_later_line_with_it(cut, complete, good):
    records, (problem,) = read(f"{cut}\n".encode() + b'{"value": "x"}\n' * good, as_json=True)
    assert records == [(None, b"a")] * complete + [(None, b"x")] * good
    assert problem.startswith("1:") or "the list of line 1 has no end" in problem


def test_each_bad_element_and_each_line_of_other_text_is_counted():
    records, problems = read(b'[{"value": "a"}, 5, {"value": NaN}, {"value": "b"}]\nboot\nready\n', as_json=True)
    assert records == [(None, b"a"), (None, b"b")]
    assert [problem[:12] for problem in problems] == ["1: element 2", "1: element 3", "2: found 'bo", "3: found 're"]


def test_a_list_may_be_longer_than_a_record():
    assert read(json.dumps([{"value": "a"}] * LIMIT).encode(), as_json=True, chunk=500) == ([(None, b"a")] * LIMIT, [])


@pytest.mark.parametrize("chunk", [500, 1 << 20])
def test_an_object_that_is_too_long_is_refused(chunk):
    data = b'{"value": "' + b"x" * 2 * LIMIT + b'"}\n{"value": "y"}\n'
    records, (problem,) = read(data, as_json=True, chunk=chunk)
    assert records == [(None, b"y")]
    assert problem.startswith("1: ")
    assert "too large" in problem
