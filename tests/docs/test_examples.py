"""The examples of each guide and each page of the reference run in order, and print what the page shows.

Each page begins in an empty folder beside `examples` and `configs`, with a new node from `zbroker dev`. pages.py
explains the comments before the blocks.
"""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

import pytest
from docs.pages import GUIDES, REFERENCE, Example, examples, name_of
from docs.test_tutorial import Reader, matches

QUICK = {
    f"guides/{name}"
    for name in ("bare-sockets", "clients", "groups", "queues", "streams", "tables", "topics", "transactions")
}
"""The pages that plain `tox` runs. The others may need pandas or other programs."""
LONG = {"guides/money", "guides/sql", "reference/apps", "reference/sql", "reference/web"}
"""The pages that need sqlite3 or jq, and wait for `tox -m long`. `tox -m full` runs the rest."""

pytestmark = [pytest.mark.processes, pytest.mark.keyless("a reader has no key"), pytest.mark.timeout(900)]


def runnable(page: Path) -> list[Example]:
    return [example for example in examples(page.read_text(encoding="utf-8")) if example.is_run_here]


def follow(reader: Reader, example: Example, folder: Path) -> None:
    """Does what a reader does with an example."""
    text = reader.with_ports(example.text)
    if name := example.option("file") or example.option("append"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        with (folder / name).open("w" if example.option("file") else "a", encoding="utf-8") as file:
            file.write(text)
    elif example.kind == "before":
        reader.type(example.text)
    elif example.kind == "python":
        (folder / "example.py").write_text(text, encoding="utf-8")
        check(reader, example, "python -u example.py", "…" if example.output is None else example.output)
    else:
        *first, last = re.findall(r"(?m)^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", example.text)
        for command, shown in first:
            check(reader, example, command, shown, is_last=False)
        check(reader, example, *last)


def check(reader: Reader, example: Example, command: str, shown: str, *, is_last: bool = True) -> None:
    status = int(example.option("exits with") or 0) if is_last else 0
    printed = reader.type(command, status)
    is_as_shown = matches(reader.with_ports(shown), printed, numbers_vary="numbers vary" in example.comment)
    assert is_as_shown, f"line {example.line}: $ {command}\n{printed}"


def marks_of(page: Path) -> list[pytest.MarkDecorator]:
    if name_of(page) in QUICK:
        return []
    return [pytest.mark.tools, pytest.mark.long] if name_of(page) in LONG else [pytest.mark.tools]


@pytest.mark.parametrize(
    "page",
    [pytest.param(page, marks=marks_of(page)) for page in GUIDES + REFERENCE if runnable(page)],
    ids=name_of,
)
def test_a_page_prints_what_it_shows(page: Path, tmp_path: Path) -> None:
    steps = runnable(page)
    with contextlib.closing(Reader(tmp_path)) as reader:
        if not re.match(r"(\$ )?zbroker (dev|run) ", steps[0].text.replace("\n", " ")):
            reader.type("zbroker dev")
        for example in steps:
            follow(reader, example, tmp_path)
