"""What zbroker expects of chardet: Unicode and Western text is read rightly, in chunks of any size."""

from unittest import mock

import chardet
import pytest

from zbroker.base.encodings import PIECE_MAX
from zbroker.formats.file_text import TextDecoder, read_text
from zbroker.formats.rows import BadInput

UNICODE = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"]
WESTERN = ["€", "°C", "µm", "m³/h", "é", "ÄÖÜß", "„zu groß“", "«\xa0café\xa0»", "¿Qué año?", "3×½°"]


def read(data, size=1 << 20):
    notes = []
    chunks = [data[at : at + size] for at in range(0, len(data), size)]
    return "".join(read_text(chunks, None, notes.append)), notes


@pytest.mark.parametrize("encoding", [*UNICODE, "cp1252"])
@pytest.mark.parametrize("size", [1, 1000])
def test_short_western_texts_are_read(encoding, size):
    for word in WESTERN:
        for text in (f"a,b\n{word},1\n", f"n\n{word}"):
            found, notes = read(text.encode(encoding), size)
            assert found == text
            assert len(notes) == (encoding == "cp1252")


@pytest.mark.parametrize("encoding", UNICODE)
def test_other_scripts_and_tiny_texts_are_read_in_unicode(encoding):
    for text in ("n\n", "id,上海\n1,温度\n", "id,Печь\n", "id,😀\n", "id,face\n1,😀", "id," + "度" * PIECE_MAX + "\n"):
        assert read(text.encode(encoding)) == (text, [])


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_chardet_is_asked_once_and_not_about_ascii(encoding):
    plain = "1,plain\n" * 5000
    with mock.patch.object(chardet, "detect", wraps=chardet.detect) as detect:
        assert read(plain.encode(), 4096) == (plain, [])
        text = f"{plain}2,café\n{plain}3,Größe\n"
        assert read(text.encode(encoding), 4096)[0] == text
    assert [call.args for call in detect.call_args_list] == [("é\n".encode(encoding),)]


def test_an_instruments_control_characters_do_not_hide_western_text():
    assert read("a\n\x0221 °C\x03\n".encode("cp1252"))[0] == "a\n\x0221 °C\x03\n"


def test_another_code_page_gets_the_note_that_names_the_option():
    (note,) = read("a,b\nx,Печь\n".encode("cp1251"))[1]
    assert "--encoding" in note


@pytest.mark.parametrize(
    "data",
    [
        "a\rü\r".encode() + "ü\r".encode("cp1252"),
        "a\rü\r".encode("cp1252") + b"\x81\r",
        b"abc\nd\n" + "ü,1\n".encode("utf-16"),
        b"abc\nd\n" + "e,1\n".encode("utf-16-le"),
    ],
)
@pytest.mark.parametrize("size", [1, 1000])
def test_what_does_not_go_on_in_its_encoding_is_refused_by_its_line(data, size):
    with pytest.raises(BadInput, match=r"line 3: .* --encoding"):
        read(data, size)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r"])
def test_a_short_first_line_does_not_wait_for_more(encoding, end):
    assert TextDecoder().feed(f"a,b{end}".encode(encoding)) == b"a,b\n"


def test_a_pipe_does_not_wait_for_the_end_of_the_deciding_line():
    assert TextDecoder(may_be_western=True).feed('{"a":"ö"}'.encode("cp1252")) == '{"a":"ö"}'.encode()
