"""Names reach a terminal as text, and Windows is told where a node runs."""

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from zbroker.base.text import CONTROL
from zbroker.cli import terminal
from zbroker.cli.root import cli
from zbroker.node.config import template
from zbroker.shared.security.rights import forbidden

NAME = "a\x9b2J\u202e\x07\nb"


def is_plain(text):
    return not CONTROL.search(text.replace("\n", ""))


@pytest.mark.parametrize("write", [terminal.print_json, terminal.print_json_line])
def test_json_has_escapes_that_read_back(write, capsys):
    write({"name": NAME})
    out = capsys.readouterr().out
    assert is_plain(out)
    assert json.loads(out) == {"name": NAME}


def test_a_list_has_one_line_for_each_name(capsys):
    terminal.print_list([SimpleNamespace(name=NAME)], False, [], list, numbers=(), empty="")
    assert capsys.readouterr().out == "a\\x9b2J\\u202e\\x07\\nb\n"


def test_a_traceback_keeps_its_lines_and_nothing_else(capsys):
    terminal.print_stderr(NAME)
    assert capsys.readouterr().err == "a\\x9b2J\\u202e\\x07\nb\n"


def test_a_path_is_escaped_and_quoted(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert "`zbroker run 'my node.yaml'`" in CliRunner().invoke(cli, ["config", "init", "my node.yaml"]).output
    (tmp_path / NAME).write_text(template())
    done = CliRunner().invoke(cli, ["config", "check", NAME])
    assert ": ok: " in done.output
    assert is_plain(done.output)


def test_the_command_for_a_missing_right_has_no_control_character():
    assert str(forbidden("ada", "group", "a\nb")).endswith("`zbroker user allow ada --group $'a\\x0ab'`")
