"""What a bridge refuses before it asks anybody, and its pure parts."""

from __future__ import annotations

import importlib.util

import pytest

from zbroker import Record
from zbroker.cli.root import cli
from zbroker.data.bridge.settings import parse_mqtt, without_password

SOCKET = "tcp://127.0.0.1:5556"


@pytest.fixture
def refusal(capsys, monkeypatch):
    """The status and the one line with which the command ends before it runs a bridge."""
    monkeypatch.setattr("zbroker.cli.commands.bridge.run_all", lambda bridges: pytest.fail(f"it runs {bridges}"))

    def refusal(*arguments):
        with pytest.raises(SystemExit) as end:
            cli.main(["bridge", *map(str, arguments)], prog_name="zbroker")
        (line,) = capsys.readouterr().err.splitlines()
        return end.value.code, line

    return refusal


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", "name a SOURCE and a SINK"),
        (f"{SOCKET} topic:a", "expected topic:NAME, sub:ADDRESS"),
        (f"pub:{SOCKET} topic:a", "for a program's PUB, write sub:"),
        (f"topic:a rep:{SOCKET}", "for a program's REP, write req:"),
        ("sub:127.0.0.1:5556 topic:a", "expected sub:tcp://HOST:PORT"),
        ("sub:tcp://127.0.0.1:70000 topic:a", "expected sub:tcp://HOST:PORT"),
        (f"sub:{SOCKET} pub:{SOCKET}", "one end of a bridge is topic:NAME"),
        (f"sub:{SOCKET} topic:a*", "found topic name 'a*'"),
        (f"sub:{SOCKET} topic:{{topic}}", "the source is none"),
        ("pull:tcp://*:5556 topic:a --bind", "allow that with --open"),
        ("pull:tcp://[::]:5556 topic:a --bind", "allow that with --open"),
        ("pull:tcp://*:5556 topic:a", "add --bind --open"),
        (f"pull:{SOCKET} topic:a --subscribe x", "--subscribe is for a source sub:"),
        (f"pull:{SOCKET} topic:a --from 0", "--from is for a source topic:"),
        (f"topic:a push:{SOCKET} --partition 0", "--partition is for a source that is not a topic"),
        (f"topic:a pub:{SOCKET} --last-values --group g", "--last-values and --group cannot be used together"),
        (f"topic:a pub:{SOCKET} --newest --group g", "--newest is for live viewers, and cannot be used with --group"),
        (f"topic:a push:{SOCKET} --newest", "--newest is for a sink pub:"),
        (f"topic:a pub:{SOCKET} --speed 0", "expected a factor above 0"),
        (f"topic:a pub:{SOCKET} --speed nan", "expected a factor above 0"),
        ("topic:a topic:b", "needs --group"),
        ("topic:a* topic:b --group g", "such as 'topic:hall1.{topic}'"),
        ("topic:a sql:sqlite:///x.db --group g", "needs --table"),
        ("sql:sqlite:///x.db topic:a", "a database can only be a sink"),
        ("topic:a postgresql://ada:s3cret@127.0.0.1/x", "or sql:URL"),
        ("mqtt://ada:s3cret@127.0.0.1 topic:a", "expected mqtt://[USER:PASSWORD@]HOST[:PORT]/TOPIC"),
        ("mqtt://127.0.0.1/a/#/b topic:a", "# as its whole last level"),
        ("topic:a mqtt://127.0.0.1/a/#", "without + and #"),
        ("--config x.yaml --bind", "with --config, --bind belongs in the file"),
        ("topic:a topic:b mqtt://ada:s3cret@127.0.0.1/a", "extra argument (mqtt://ada:***@127.0.0.1/a)"),
        ("topic:a topic:b --to-servers mqtt://ada:s3cret@127.0.0.1/a", "expected HOST:PORT"),
        ("mqtt://ada:s3cret topic:a", "a space as %20"),
        ("mqtt://127.0..1/a topic:a", "expected mqtt://"),
    ],
)
def test_a_wrong_command_is_refused_with_its_cause(arguments, expected, refusal):
    status, line = refusal(*arguments.split())
    assert (status, expected in line, "s3cret" in line) == (2, True, False), line


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("    subscibe: temp", ":5:5: unknown key 'subscibe'"),
        ("    hwm: many", ":5:10: found 'many', expected a whole number"),
        ("    bind: perhaps", ":5:11: found 'perhaps', expected true or false"),
        ("    from: earliest", ":5:11: --from is for a source topic:"),
        ("    key: missing.key", ":5:10: the key file"),
        ("  other: {source: 'topic:a'}", ":5:10: the key 'sink' is missing in the bridge 'other'"),
    ],
)
def test_a_mistake_in_the_file_is_reported_with_its_line(lines, expected, refusal, tmp_path):
    file = tmp_path / "bridges.yaml"
    file.write_text(f"bridges:\n  daq:\n    source: sub:{SOCKET}\n    sink: topic:daq\n{lines}\n", encoding="utf-16")
    status, line = refusal("--config", file)
    assert (status, f"{file}{expected}" in line) == (1, True), line


def test_a_missing_extra_is_named(refusal, monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda _name: None)
    assert "needs the extra `mqtt`; install it with" in refusal("mqtt://127.0.0.1/a", "topic:a")[1]


@pytest.mark.parametrize("password", ["s3cret", "s3@c:r/et", "123", "12/s3"])
def test_no_password_is_shown(password):
    assert without_password(f"sql:postgresql://ada:{password}@db:5432/x") == "sql:postgresql://ada:***@db:5432/x"
    assert (
        without_password(f"sql:postgresql://db/x?password={password}&a=b") == "sql:postgresql://db/x?password=***&a=b"
    )


def test_the_filter_of_an_mqtt_url_is_taken_as_written():
    address = parse_mqtt("mqtts://[::1]//a@b/+/c?%20/#")
    assert (address.host, address.port, address.user, address.topic) == ("::1", 8883, None, "/a@b/+/c?%20/#")


def record(value=None, timestamp=0):
    return Record("t", 0, 0, timestamp, None, value, ())


@pytest.mark.parametrize(
    "written",
    [
        "sql:postgresql://db:5432/x?password=s3@cret",
        "sql:mysql://db/x?user=ada&passwd=s3cret",
        "sql:host=db user=ada password=s3cret",
        "sql:host=db password = 's3 cret' user=ada",
        "sql:mssql+pyodbc:///?odbc_connect=DSN=plant;UID=ada;PWD=s3cret",
        "sql:mssql+pyodbc:///?odbc_connect=DSN%3Dplant%3BPWD%3Ds3cret",
        "sql:postgresql:/ada:s3cret@db/x",
        "sql:ada:s3cret@db/x",
        "mqtt:ada:s3cret@hub/a",
        "sql:postgresql://ada:s3&password=cret@db/x",
    ],
)
def test_no_password_is_shown_of_an_address_in_another_form(written):
    shown = without_password(written)
    assert ("s3" in shown, "cret" in shown, "***" in shown) == (False, False, True), shown


@pytest.mark.parametrize("password", ["12/cret", "s3@cr/et", "s3\ncret/"])
def test_no_password_is_shown_that_looks_like_a_host_and_a_topic(password):
    assert without_password(f"mqtt://ada:{password}@127.0.0.1/a") == "mqtt://ada:***@127.0.0.1/a"


@pytest.mark.parametrize(
    "entry",
    [
        "mqtt://ada:s3cret@127.0.0.1/a topic:a",
        "{source: \u201cmqtt://ada:s3cret@127.0.0.1/a\u201d, sink: 'topic:a'}",
        "{source: mqtt://ada:s3,cret@127.0.0.1/a, sink: 'topic:a'}",
        "{source:mqtt://ada:s3'cret@127.0.0.1/a, sink: 'topic:a'}",
        "\n    source: mqtt://ada:s3 #cret@127.0.0.1/a\n    sink: topic:a",
    ],
)
def test_no_password_is_shown_of_a_mistyped_file(entry, refusal, tmp_path):
    file = tmp_path / "bridges.yaml"
    file.write_text(f"bridges:\n  daq: {entry}\n", encoding="utf-8")
    line = refusal("--config", file)[1].partition(f"{file}:")[2]
    assert ("s3" in line, "cret" in line, "ada:***" in line) == (False, False, True), line
