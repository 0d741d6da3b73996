"""What zbroker expects of chardet: Unicode and Western text is read rightly, in chunks of any size."""

from unittest import mock
from zlib import crc32

import chardet
import pytest

from zbroker.base.encodings import PIECE_MAX, detect_encoding
from zbroker.formats.file_text import TextDecoder, read_text
from zbroker.formats.growing import TEXT_ENDS, loaded_encoding, whole_lines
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
    assert [call.args[0].rstrip() for call in detect.call_args_list] == ["é".encode(encoding)]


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


@pytest.mark.parametrize("encoding", UNICODE)
@pytest.mark.parametrize("size", [1, 3, 1000])
def test_unicode_is_read_whatever_its_characters(encoding, size):
    texts = ["{}", "[]\n", "20\n24\n", "\x02\t", "\x1b[31m;😊\n", "a," + "x" * 60 + "😊\n", "id,Печь上海ไทยעב\ue000\n"]
    for text in texts:
        data = text.encode(encoding)
        assert read(data, size) == (text, [])
        assert data.decode(detect_encoding(data)).removeprefix("\ufeff") == text


@pytest.mark.parametrize("encoding", UNICODE)
def test_a_growing_text_is_cut_behind_a_whole_line_end(encoding):
    lines = "\x1b[0m\n".encode(encoding)
    assert b"".join(whole_lines([lines + b"x"], TEXT_ENDS, None, lambda: False)) == lines


@pytest.mark.parametrize("text", ["\ufeff%PDF-1.4\n", "é" + "x" * 255 + "ustar  \n", "é" + "x" * 126 + "DICM\n"])
def test_utf_8_with_the_signature_of_a_binary_format_is_read(text):
    assert read(text.encode()) == (text.removeprefix("\ufeff"), [])


def test_western_text_that_ends_like_a_part_of_a_utf_8_character_is_read():
    assert read("name\ncafé…".encode("cp1252"))[0] == "name\ncafé…"


@pytest.mark.parametrize("data", ["\ufeffnode: 1".encode(), "é".encode(), b"\x89PNG\r\n"])
def test_chardet_is_not_asked_if_only_utf_8_is_left(data):
    with mock.patch.object(chardet, "detect") as detect:
        assert detect_encoding(data) == "UTF-8"
        assert TextDecoder().feed(data + "café".encode()).endswith("café".encode())
    detect.assert_not_called()


def test_complete_lines_do_not_wait_for_the_deciding_line():
    decoder = TextDecoder(may_be_western=True)
    assert decoder.feed(b"a\n1\ncaf\xc3") == b"a\n1\ncaf"
    assert decoder.feed(b"\xa9\n") == "é\n".encode()


def test_a_byte_that_does_not_fit_the_kept_encoding_is_refused_by_its_line():
    loaded, chunks = "a\nü\n".encode(), [b"a\n\xfc\n", b"b\n\x81\n"]
    encoding = loaded_encoding(chunks, len(loaded), crc32(loaded))
    assert encoding == "Windows-1252"
    with pytest.raises(BadInput, match=r"line 4: .* --encoding"):
        list(read_text(chunks, encoding, print))


@pytest.mark.parametrize("data", [b"a\0bc\0", b"ab\0cd\0", b"abc\0", b"\0\0ab\0", b"\0a\0\0b\0", "é\0ü\0".encode()])
def test_records_that_end_with_nul_are_not_taken_for_utf_16_or_32(data):
    assert TextDecoder().feed(data) == data
