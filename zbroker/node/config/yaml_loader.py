"""Extends PyYAML's parser with limits on depth and size, and with tolerance for tabs and no-break spaces.

PyYAML refuses tabs between values although YAML allows them, and takes a no-break space for a letter. This loader
looks for the structure in a copy of the text that has spaces in their place, and takes values from the text itself.
"""

from __future__ import annotations

import re
from typing import Any

import yaml

from zbroker.base.encodings import ODD_SPACES

DEPTH_MAX = 32
"""Levels of lists and mappings. A node's file has four."""
VALUES_MAX = 500_000
"""Keys and values, with each alias counted as what it stands for: a few lines of aliases can stand for billions."""

_BLANKS = re.compile(r"[ \t]+")
_BREAKS = "\r\n"


class Loader(yaml.SafeLoader):
    """Composes one text. Past a bound it raises a `yaml.MarkedYAMLError`, as for any other mistake."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._text = text
        self.buffer = _BLANKS.sub(_without_tabs, ODD_SPACES.sub(" ", text)) + "\0"
        self._depth = self._values = 0
        self._sizes: dict[yaml.Node, int] = {}

    def prefix(self, length: int = 1) -> str:
        return self._text[self.pointer : self.pointer + length]

    def scan_to_next_token(self) -> None:
        super().scan_to_next_token()
        while self.buffer[self.pointer] == "\t" and self.flow_level:  # inside brackets, indentation means nothing
            self.forward()
            super().scan_to_next_token()
        if self.flow_level > DEPTH_MAX:  # the scanner looks far ahead, at a cost that grows with the depth
            raise _too_deep(self.get_mark())

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        event = self.peek_event()  # type: ignore[no-untyped-call]
        if self._depth > DEPTH_MAX:
            raise _too_deep(event.start_mark)
        before = self._values
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        self._values += self._sizes.get(node, 1) if isinstance(event, yaml.AliasEvent) else 1
        if event.anchor is not None:
            self._sizes.setdefault(node, self._values - before)
        if self._values > VALUES_MAX:
            problem = f"more than {VALUES_MAX:,} values, with aliases written out"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)
        return node


def _too_deep(mark: Any) -> yaml.MarkedYAMLError:
    return yaml.MarkedYAMLError(problem=f"nested too deeply, more than {DEPTH_MAX} levels", problem_mark=mark)


def _without_tabs(blanks: re.Match[str]) -> str:
    """Spaces for tabs, unless they indent a value: nobody can tell how far."""
    text, (start, end) = blanks.string, blanks.span()
    indents = text[start - 1 : start] in _BREAKS and text[end : end + 1] not in f"#{_BREAKS}"
    return blanks[0] if indents else " " * (end - start)
