"""A table's bytes become the right text, or are refused with the line and `--encoding`."""

import subprocess
import sys

import pytest

from zbroker.formats.file_text import read_text
from zbroker.formats.rows import BadInput

NUMBERS = "10:00:00;21,5;ok\n" * 20_000
WESTERN = [
    *("°C", "m³/h", "µg/m³", "12 €", "ü", "Größe", "Mercoledì", "créée", "localização", "täsmäämään"),
    "La porte du four est restée ouverte : «\xa0arrêt\xa0»",
]
FOREIGN = [
    ("Печь", "cp1251"),
    ("Температура", "koi8-r"),
    ("Заблокированное", "cp866"),
    ("Θερμοκρασία", "cp1253"),
    ("Θερμοκρασία", "iso8859-7"),
    ("טמפרטורה", "cp1255"),
    ("درجة الحرارة", "cp1256"),
    ("อุณหภูมิ", "cp874"),
    ("温度センサー", "cp932"),
    ("温度传感器", "gbk"),
    ("溫度感測器", "big5"),
    ("온도 센서", "cp949"),
    ("시신", "cp949"),
    ("Błąd połączenia", "cp1250"),
    ("Příliš vysoká teplota", "cp1250"),
]


def decode(data, size=1 << 18, encoding=None):
    chunks = (data[at : at + size] for at in range(0, len(data), size))
    return "".join(read_text(chunks, encoding, lambda _note: None))


@pytest.mark.parametrize("cell", WESTERN)
@pytest.mark.parametrize("encoding", ["cp1252", "utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_western_text_is_read(cell, encoding):
    text = f"a;b\n1;{cell}\n"
    assert decode(text.encode(encoding)) == text


@pytest.mark.parametrize(("cell", "encoding"), FOREIGN)
@pytest.mark.parametrize("before", ["", NUMBERS], ids=["small", "large"])
def test_another_code_page_needs_its_name(cell, encoding, before):
    text = f"{before}1;{cell}\n"
    with pytest.raises(BadInput, match=rf"line {text.count(chr(10))}: .* --encoding"):
        decode(text.encode(encoding))
    assert decode(text.encode(encoding), encoding=encoding) == decode(text.encode()) == text


def test_one_foreign_word_counts_after_many_signs_that_western_text_has_too():
    with pytest.raises(BadInput, match="line 20001: "):
        decode((NUMBERS.replace("ok", "°C") + "1;2;Печь\n").encode("cp1251"))


@pytest.mark.parametrize(("first", "second"), [("cp1252", "utf-8"), ("utf-8", "cp1252")])
def test_joined_files_in_two_encodings_are_refused(first, second):
    with pytest.raises(BadInput, match=r"line 20002: .* neither all UTF-8"):
        decode(f"Küche\n{NUMBERS}".encode(first) + "Küche\n".encode(second))


@pytest.mark.parametrize("size", [1, 2, 3, 7, 65, 100])
def test_a_read_may_end_within_a_word_or_a_character(size):
    long_words = "a;b\n" + "温度😀ü" * 50 + "x" * 200 + "ü\n"
    assert decode(long_words.encode(), size) == long_words
    assert decode("a;b\n1;Größe\n".encode("cp1252"), size) == "a;b\n1;Größe\n"
    with pytest.raises(BadInput, match="line 2: "):
        decode("a;b\n1;Печь\n".encode("cp1251"), size)


@pytest.mark.parametrize(("encoding", "notes_expected"), [("cp1252", 1), ("utf-8", 0)])
def test_a_pipe_whose_first_umlaut_comes_late_gives_each_line_before_the_next_is_read(encoding, notes_expected):
    parts = [NUMBERS] * 20 + ["1;2;Küche\n", "1;2;ok\n", "1;2;Größe\n"]
    read, notes = [], []

    def pipe():
        for part in parts:
            read.append(part)
            yield part.encode(encoding)

    texts = read_text(pipe(), None, notes.append)
    for count, part in enumerate(parts, 1):
        assert (next(texts), len(read)) == (part, count)
    assert len(notes) == notes_expected


def test_utf_8_does_not_wait_for_the_import_of_chardet():
    program = (
        "import sys; from zbroker.formats.file_text import read_text;"
        "list(read_text([b'a\\n', b'Gr\\xc3\\xb6\\xc3\\x9fe\\n'], None, print)); print('chardet' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == "False"
