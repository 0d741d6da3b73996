"""`produce --key-template`: the same keys from every format, and no key with a gap."""

import json

import pytest
from cli.test_reading_files import read
from click.testing import CliRunner

from zbroker.cli.commands.produce import produce
from zbroker.formats.key_templates import parse_key_template
from zbroker.formats.rows import BadInput


def keys(data, template, **options):
    sink = read(data, is_csv=not data.startswith("{"), key_template=parse_key_template(template), **options)
    return [key.decode() for key, _, _ in sink.records]


@pytest.mark.parametrize(
    ("data", "template", "expected"),
    [
        ("site,Device,kw\nsüd,007,1\nNA,8,2\n", "{site}/{device}/{site}", ["süd/007/süd", "NA/8/NA"]),
        ("device;kw\n1,0;1\n2,5;2\n", "{{{device}}} 100%b", ["{1} 100%b", "{2,5} 100%b"]),
        ("a.b,c: d\nx,1\n", "{a.b}{c: d}", ["x1"]),
        ('{"site": "{a}", "n": 0}\n{"site": "%b", "n": 7}\n', "{site}/{n}", ["{a}/0", "%b/7"]),
        ('{"N": 1.0}\n{"n": 1.50}\n{"n": "1.0"}\n{"n": false}\n', "x/{n}", ["x/1", "x/1.50", "x/1.0", "x/false"]),
        ('{"a": {"b": 2.0}}\n{"a": {"b": 2.50}}\n{"a.b": "c", "a": {"b": 1}}\n', "{a.b}", ["2", "2.50", "c"]),
        ('{"tags": [{"id": "x"}]}\n', "{tags.0.id}", ["x"]),
    ],
)
def test_a_key_is_built_from_fields(data, template, expected):
    assert keys(data, template, keeps_key_spelling=lambda: True) == expected


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ("d.id,kw\n1,1\n,2\n3,3\n", "line 3: 'd.id' has no value, which --key-template needs"),
        ("d.id,kw\n1,1\nn/a,2\n3,3\n", "line 3: 'd.id' has no value"),
        ('{"d": {"id": 1}}\n{"d": {"id": null}}\n{"d": {"id": 3}}\n', "line 2: 'd.id' has no value"),
        ('{"d.id": 1}\n{"d.id": ""}\n{"d.id": 3}\n', "line 2: 'd.id' has no value"),
        ('{"d": {"id": 1}}\n{"d": 2}\n{"d": {"id": 3}}\n', "line 2: found no field 'd.id'; the fields are 'd'"),
        ('{"d": {"id": 1}}\n{"d": {"id": [2]}}\n{"d": {"id": 3}}\n', "line 2: 'd.id' has '.2.', expected text"),
    ],
)
def test_a_row_without_a_field_is_refused_before_anything_is_sent_or_is_skipped(data, cause):
    with pytest.raises(BadInput, match=cause):
        keys(data, "farm/{d.id}")
    assert keys(data, "farm/{d.id}", skips=True) == ["farm/1", "farm/3"]


def test_the_whole_key_decides_which_rows_are_in_order():
    rows = [{"site": site, "n": 1, "time": "2025-10-26 02:30"} for site in "aba"]
    options = {"time_fields": ("time",), "time_zone": "Europe/Berlin", "in_order": True}
    table = "site,n,time\n" + "".join("{site},{n},{time}\n".format(**row) for row in rows)
    for data in (table, "\n".join(map(json.dumps, rows))):
        sink = read(data, is_csv=data is table, key_template=parse_key_template("{n}/{site}"), **options)
        assert [time - sink.records[0][1] for _, time, _ in sink.records] == [0, 0, 3_600_000]


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        (["--csv", "--key-template", "farm/{device/state"], "write a brace of the key itself twice"),
        (["--csv", "--key-template", "farm/{}"], "expected a field's name"),
        (["--csv", "--key-template", "farm/{{device}}"], "--record-key gives all records the same key"),
        (["--csv", "--key-template", ""], "expected a field in braces"),
        (["--csv", "--key-template", "{a}", "--key-field", "a"], "cannot be used together"),
        (["--csv", "--key-template", "{a}", "--record-key", "a"], "cannot be used together"),
        (["--json", "--key-template", "{a}"], "--key-template needs --csv, --jsonl or --parquet"),
    ],
)
def test_a_wrong_template_is_refused_without_a_server(options, cause):
    done = CliRunner().invoke(produce, ["readings", *options])
    assert (done.exit_code, cause in " ".join(done.output.split())) == (2, True), done.output
