"""The help: its two names, its headings, and what it imports."""

import json
import re
import subprocess
import sys

import click
import pytest
from cli.test_without_a_server import EVERY, invoke

from zbroker.cli.command_table import SECTIONS
from zbroker.cli.commands.user import _read_users_file
from zbroker.cli.root import cli
from zbroker.testing.nodes import free_ports

ASK_EACH = """
import json, sys
from click.testing import CliRunner
from zbroker.cli import root

root.SHELL_EXPANDS_PATHS = False  # as on Windows, where a pattern has the arguments parsed once more
for words in json.loads(sys.argv[1]):
    done = CliRunner().invoke(root.cli, words, prog_name="zbroker")
    print(done.exit_code, done.output.partition(" [OPTIONS]")[0].strip())
"""
LIST_IMPORTS = """
import atexit, sys
from zbroker.cli import main

atexit.register(lambda: print(*sys.modules, file=sys.stderr))
main()
"""


def python(*arguments):
    return subprocess.run([sys.executable, "-c", *arguments], capture_output=True, text=True, check=True)


def test_every_command_takes_the_short_option():
    """It needs a new process, because Click keeps each command's first help option."""
    calls = [["consume", "a.*", "-h"], *([*path, "-h"] for path, _ in EVERY)]
    usages = ["0 Usage: zbroker consume", *(" ".join(["0 Usage: zbroker", *path]) for path, _ in EVERY)]
    assert python(ASK_EACH, json.dumps(calls)).stdout.splitlines() == usages


def test_the_list_of_commands_imports_none_of_them():
    ours = {
        name.removeprefix("zbroker.") for name in python(LIST_IMPORTS, "--help").stderr.split() if "zbroker." in name
    }
    assert {name for name in ours if not name.startswith("base")} == {
        "cli", "cli.command_table", "cli.errors", "cli.formatting", "cli.help", "cli.path_arguments", "cli.root",
        "cli.terminal", "errors", "formats", "formats.escapes", "version",
    }  # fmt: skip


def test_garbage_is_collected_after_the_start():
    program = "import atexit, gc, zbroker.cli; atexit.register(lambda: print(gc.isenabled())); zbroker.cli.main()"
    assert python(program, "--version").stdout.split()[-1] == "True"


def test_each_summary_is_the_first_sentence_of_its_command():
    listed = {name: summary for rows in SECTIONS.values() for name, _, summary in rows}
    assert listed == {name: cli.get_command(click.Context(cli), name).get_short_help_str(200) for name in listed}


def sections_of(*path):
    """Returns the names under each heading of a command's help."""
    found = re.findall(r"(?m)^(\S.*):\n((?:  .*\n)+)", invoke(*path, "--help").stdout)
    return {heading: re.findall(r"(?m)^  (?:-h, )?([\w-]+)", rows) for heading, rows in found}


def test_commands_stand_under_headings():
    sections = sections_of()
    assert list(sections) == ["Options", "Try it", "Records", "Programs", "Servers", "Operations"]
    assert sections["Try it"][0] == "dev"


@pytest.mark.parametrize(("name", "others"), [("produce", []), ("bridge", ["--config"])])
def test_each_option_stands_under_one_heading(name, others):
    sections = sections_of(name)
    options = [param.opts[0] for param in dict(EVERY)[name,].params if isinstance(param, click.Option)]
    assert sorted(option for listed in sections.values() for option in listed) == sorted([*options, "--help"])
    assert sections["Other options"] == [*others, "--servers", "--key", "--timeout", "--help"]


def test_user_apply_is_neither_listed_nor_suggested():
    assert "apply" not in sections_of("user")["Commands"]
    assert "expected one of add, allow, deny," in invoke("user", "whatever").output


@pytest.mark.parametrize("text", ["topics: {ovens: {partitions: 2}}", "users: {ada: {read: [ovens]}}"])
def test_user_apply_names_the_command_for_resources(tmp_path, monkeypatch, text):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "resources.yaml").write_text(text)
    nowhere = f"127.0.0.1:{free_ports(1)}"
    refused = invoke("user", "apply", "resources.yaml", "--servers", nowhere)
    assert refused.exit_code == 1
    assert "use `zbroker apply resources.yaml`" in refused.output


def test_a_user_may_be_called_topics(tmp_path):
    (tmp_path / "users.yaml").write_text("topics: {read: [ovens]}")
    assert [user.name for user in _read_users_file(tmp_path / "users.yaml")] == ["topics"]
