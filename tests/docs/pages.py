"""Reads the manual's pages: their examples, and their prose.

A comment on the line before a block says what a test does with the block:

========================== ===========================================================================================
no comment                 `console` is typed, and `python` is run. A `text` block right after `python` is its output
`file: NAME`               the block is saved under that name; `append: NAME` adds it to the file
`numbers vary`             any number in the output may be another
`exits with N`             the block's last command has this status
`run by: PATH`             that test runs or checks the block
`not run: REASON`          no test does
========================== ===========================================================================================

`<!-- before: COMMAND -->`, anywhere on a page, runs a command that the reader would not type, such as one that damages
a file. In output, `…` stands for any text.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

DOCS = Path(__file__).parents[2] / "docs"
GUIDES = sorted(DOCS.glob("guides/*.md"))
REFERENCE = sorted(DOCS.glob("reference/*.md"))

_PART = re.compile(
    r"^ *<!-- before: (?P<before>.*?) -->"
    r"|(?:^ *<!-- (?P<comment>[^\n]*) -->\n)?^ *```(?P<kind>\w*)\n(?P<text>.*?)^ *```\n"
    r"(?:(?<=```\n)\n *```text\n(?P<output>.*?)^ *```\n)?",
    re.DOTALL | re.MULTILINE,
)
_NOT_PROSE = re.compile(r"^ *```.*?^ *```|<!--.*?-->", re.DOTALL | re.MULTILINE)


class Example(NamedTuple):
    """A block with the output that follows it. A hidden command has the kind `before`."""

    line: int
    kind: str
    text: str
    comment: str = ""
    output: str | None = None

    def option(self, name: str) -> str | None:
        """Returns what the comment says after a name."""
        found = re.search(rf"(?:^|; ){name}:? ([^;]+)", self.comment)
        return found and found[1]

    @property
    def is_run_here(self) -> bool:
        if self.option("not run") or self.option("run by"):
            return False
        return self.kind in ("console", "python", "before") or bool(self.option("file") or self.option("append"))


def examples(page: str) -> Iterator[Example]:
    for part in _PART.finditer(page):
        line = page.count("\n", 0, part.start()) + 1
        if part["before"]:
            yield Example(line, "before", part["before"])
        else:
            output = part["output"] and textwrap.dedent(part["output"])
            yield Example(line, part["kind"], textwrap.dedent(part["text"]), part["comment"] or "", output)


def count_words(page: str) -> int:
    """Returns the words outside examples, with those of headings and tables."""
    return len(_NOT_PROSE.sub("", page).split())


def name_of(page: Path) -> str:
    return page.relative_to(DOCS).with_suffix("").as_posix()
