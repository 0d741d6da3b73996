"""A CSV file with a second table: no option stores its values under the first table's names."""

import pytest
from cli.test_reading_files import LIMIT, read

from zbroker.formats.csv_input import BLOCK_ROWS, CsvReader
from zbroker.formats.rows import BadInput, ReadOptions

FIRST = "time,room,celsius\n2026-03-02T09:00:00Z,north,20.5\n2026-03-02T10:00:00Z,north,21.5\n"
BELOW = "2026-03-02T11:00:00Z,north,55\n"
ROOMS = "room,celsius,percent\nnorth,20,50\nsouth,21,51\nwest,22,52\n"
OPTIONS = [
    {},
    {"time_fields": ("time",)},
    {"text_fields": ("time", "celsius")},
    {"columns": ("a", "b", "c"), "header_line": 1},
]


@pytest.mark.parametrize("skips", [False, True])
@pytest.mark.parametrize("options", OPTIONS, ids=str)
@pytest.mark.parametrize("gap", ["", "\n", ",,\n"], ids=repr)
@pytest.mark.parametrize("header", ["time,room,percent", "time,percent", "Time,Room,Percent,Unit", "room,time,celsius"])
def test_a_second_header_ends_the_load(header, gap, options, skips):
    with pytest.raises(BadInput, match=f"line {5 if gap else 4}: a second header"):
        read(f"{FIRST}{gap}{header}\n{BELOW}", skips=skips, **options)


@pytest.mark.parametrize(
    "text",
    [
        f"{FIRST}Zeit,Raum,Feuchte\n{BELOW}",
        "room,celsius\nnorth,20\nsouth,21\n\nHumidity\nplace,percent\nnorth,55\n",
        "room,celsius\nnorth,20\nsouth,21\nroom,state\na,on\nb,off\nc,on\nd,on\n",
        "name,city\nAnn,Rome\n\nname,team\nAnn,red\n",
        "id,name,city\na,Ann,Rome\nid,name,team\na,Ann,red\n",
        "room,celsius\nnorth,20\n\nroom,2025\nnorth,55\n",
        "n,celsius\n" + "1,20\n" * (2 * BLOCK_ROWS - 1) + "run,percent\n1,55\n",
        "room,celsius\n" + "north,20\n" * (BLOCK_ROWS - 1) + "\nplace,percent\nnorth,55\n",
        f"{FIRST}\nZeit,Raum,Feuchte\n-,-,%\n{BELOW}",
        f"{FIRST}\nZeit,Raum,Feuchte\n----,----,----\n{BELOW}",
        "time,celsius\ntime,percent\n1,55\n2,56\n3,57\n",
    ],
    ids=[
        "no shared name", "title", "text below", "text", "no gap", "year", "end of a block", "gap ends a block",
        "units", "ruler", "empty first table",
    ],
)  # fmt: skip
def test_two_signs_show_a_header(text):
    with pytest.raises(BadInput, match="a second header"):
        read(text, skips=True, header_line=1)


@pytest.mark.parametrize(
    ("text", "options", "count"),
    [
        ("room,celsius\nnorth,20\nsouth,broken\nwest,21\neast,22\n", {}, 3),
        ("room,celsius\nnorth,20\n\nsouth,ERR\nwest,21\neast,22\n", {}, 3),
        ("name,value\nage,3\nname,Bob\ncity,Rome\n", {}, 3),
        ("name,city\nAnn,Rome\n\nBob,Oslo\n", {}, 2),
        ("a,b\n1,2\n3,4\nEnd,of report\n", {}, 2),
        ("code,size\n1,2\n3,4\nA7,XL\n5,6\n", {"text_fields": ("code", "size")}, 4),
        ("t,c\ns,V\n1,2\n3,4\n5,6\n" * 2, {"skip_rows": 1}, 6),
        ("t,c\n1,2\n3,4\n" * 2, {"columns": ("a", "b"), "header_line": 1}, 4),
        ("Site,lab\nt,c\n1,2\n3,4\n5,6\n\n" * 2, {"header_line": 2}, 6),
        (f"{ROOMS}\ufeff{ROOMS}", {}, 6),
        (ROOMS + ROOMS.upper(), {}, 6),
        ("t,c\ns,V\n1,2\n3,4\n5,6\n" * 2, {}, 6),
        ("time,volt,count\ns,V,count\n1,2,3\n3,4,5\n5,6,7\n" * 2, {"skip_rows": 1}, 6),
        ("".join(f"Logger {n},Site {n}a\nSerial,1{n}\nt,c,h\n1,2,3\n4,5,6\n\n" for n in "12"), {}, 4),
        ("Time,10:00\ntime,c,h\n1,2,3\n4,5,6\n\n" * 2, {}, 4),
        (f"{ROOMS}\nnorth,open,closed\neast,1,2\n", {}, 4),
        (f"{ROOMS}hall,missing,unknown\neast,1,2\n", {}, 4),
        (f"{ROOMS}hall,<0.5,>100\neast,1,2\n", {}, 4),
        (f"{ROOMS}\nhall,broken,\neast,1,2\n", {}, 4),
    ],
)
def test_bad_rows_and_joined_files_are_no_second_table(text, options, count):
    assert len(read(text, skips=True, **options).records) == count


@pytest.mark.parametrize(
    "text",
    [
        "id,x,y,mark\n1,2,3,x\n2,3,4,\n\n3,4,5,x\n4,5,6,\n",
        "question,a,b,answer\nwho,u,v,a\nwhat,w,z,b\n\nwhy,k,l,a\nhow,m,n,b\n",
        "host,error,ms\na,no,1\nb,no,2\nc,error,\nd,no,3\n",
        "name,type,length\nid,int,4\nx,int,4\nname,text,\nsize,int,8\n",
    ],
)
def test_a_value_may_be_a_columns_name(text):
    assert len(read(text).records) == 4


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        ("name,value\nage,3\nsize,4\nname,Bob\nweight,5\n", ("value",)),
        ("id,zip,city\n1,100,Ulm\n2,200,Bonn\nA7,SW1,London\n3,300,Rome\n", ("id", "zip")),
    ],
)
def test_text_fields_keep_a_row_that_passes_for_a_header(text, fields):
    with pytest.raises(BadInput, match=r"a second header .* --text-field"):
        read(text)
    assert len(read(text, text_fields=fields).records) == 4


def test_a_streamed_pipe_sends_the_first_table_and_nothing_more():
    lines = ["n,celsius\n", "1,20\n", "2,21\n", "run,percent\n", "\n", "1,55\n"]
    parts = CsvReader(ReadOptions(), LIMIT, print).read(lines, is_checked=False)
    sent = []
    with pytest.raises(BadInput, match="line 4: a second header"):
        sent.extend(value for rows in parts for value in rows.values)
    assert sent == [b'{"n":1,"celsius":20}', b'{"n":2,"celsius":21}']
