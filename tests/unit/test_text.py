"""Suggested commands reach the program with the names that were put into them."""

import shutil
import subprocess

import click
import pytest

from zbroker.base.text import CONTROL, command_line, escape_text

NAMES = [
    "sales",
    "--help",
    "-",
    "--",
    "a b",
    "it's",
    "$(echo x)",
    "`echo x`",
    "a;b",
    "*",
    "~",
    "a\\'\nb",
    "\x1b[2Jf",
    "\u202eé",
]


@pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
@pytest.mark.parametrize("name", NAMES)
def test_a_name_passes_a_shell_and_the_parser_unchanged(name):
    line = command_line("go", name, "other", group=name, dry_run=True)
    assert not CONTROL.search(line)
    done = subprocess.run(
        ["bash", "-c", f"zbroker() {{ printf '%s\\0' \"$@\"; }}; {line}"], capture_output=True, check=True
    )
    command = click.Command(
        "go",
        params=[
            click.Argument(["names"], nargs=-1),
            click.Option(["--group"]),
            click.Option(["--dry-run"], is_flag=True),
        ],
    )
    parsed = command.make_context("go", done.stdout.decode().split("\0")[1:-1]).params
    assert parsed == {"names": (name, "other"), "group": name, "dry_run": True}


def test_escaping_twice_is_escaping_once():
    once = escape_text("a\\b\n\x1b\x9b\u2028é")
    assert once == escape_text(once) == "a\\b\\n\\x1b\\x9b\\u2028é"
