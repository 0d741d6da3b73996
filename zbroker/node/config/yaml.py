"""YAML whose every value knows its file, line and column, so that an error can say where it is.

Owns reading a file into `YamlValue`s and the errors of form: what is not YAML, keys given twice, unknown or missing
keys, a list where a text belongs. Knows nothing of what the values mean; that is `config`.

Scalars are taken as they are written: `retention: 7d`, `partitions: 4` and `address: 10:5550` all reach the
reader as text, so that no YAML rule about sixty-based numbers or octals comes between people and what they wrote.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NoReturn, TypeVar

import yaml

from zbroker.base.encodings import ODD_SPACES, detect_encoding
from zbroker.errors import ConfigError
from zbroker.node.config.yaml_advice import advice_for
from zbroker.node.config.yaml_loader import Loader
from zbroker.shared.topics import did_you_mean

T = TypeVar("T")

FILE_SIZE_MAX = 1 << 20
"""The largest configuration file, in bytes. People write kilobytes."""

_TAGS = "tag:yaml.org,2002:"
_KINDS = {
    "null": "nothing",
    "bool": "the yes-or-no value",
    "int": "the number",
    "float": "the number",
    "timestamp": "the date",
    "str": "",
    "merge": "",
    "value": "",
}
# YAML 1.1 gives << and = a meaning of their own; here they are texts like any other.
_TEXTS = ("str", "merge", "value")
_TYPOGRAPHIC_QUOTES = set("\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb")
_NAME_IN_PROBLEM = re.compile(r"(alias|anchor|tag handle) '[^']*'")
"""PyYAML takes a password that begins with *, & or ! for such a name."""
_PROBLEM_MAX = 400
"""Characters of an error's sentence, which may quote a value of any length."""


class YamlValue:
    """One value of a YAML file and where it stands."""

    def __init__(self, file: Path, node: yaml.Node, source: str, *, is_secret: bool = False) -> None:
        self.file = file
        self._source = source
        self._node = node
        self._is_secret = is_secret

    def as_secret(self) -> YamlValue:
        """Returns this value in a form whose errors quote no text, also of its keys and values."""
        return YamlValue(self.file, self._node, self._source, is_secret=True)

    def _quote(self, text: str) -> str:
        return repr("***" if self._is_secret else text)

    def _child(self, node: yaml.Node) -> YamlValue:
        return YamlValue(self.file, node, self._source, is_secret=self._is_secret)

    @property
    def location(self) -> str:
        """`file:line:column`, counted from 1."""
        mark = self._node.start_mark
        return f"{self.file}:{mark.line + 1}:{mark.column + 1}"

    def fail(self, problem: str) -> NoReturn:
        """Raises the `ConfigError` that says where this value is and what is wrong with it."""
        mark = self._node.start_mark
        raise _error(self.file, mark.line, mark.column, problem)

    @property
    def is_mapping(self) -> bool:
        return isinstance(self._node, yaml.MappingNode)

    @property
    def is_list(self) -> bool:
        return isinstance(self._node, yaml.SequenceNode)

    @property
    def is_nothing(self) -> bool:
        return self._kind == "null"

    def as_yaml(self) -> str:
        """Returns this value as a document of its own, with its scalars as they are written."""
        return str(yaml.serialize(self._node))

    def describe(self) -> str:
        """What was found here, for an error.

        `the number '7'`, `a list`, `nothing`.
        """
        if isinstance(self._node, yaml.MappingNode):
            return "a mapping"
        if isinstance(self._node, yaml.SequenceNode):
            return "a list"
        if self._kind == "null":
            return "nothing"
        return f"{_KINDS.get(self._kind, '')} {self._quote(self._node.value)}".strip()

    def text(self, expected: str) -> str:
        """A scalar as it is written, whatever YAML takes it for. `expected` goes into the error."""
        if not isinstance(self._node, yaml.ScalarNode) or self._kind == "null":
            self.fail(f"found {self.describe()}, expected {expected}{self._quoting_advice()}")
        if self._kind not in _KINDS:
            tag = self._quote(self._node.tag)
            self.fail(f"found the tag {tag}, expected {expected}; put a value that begins with ! in quotes")
        text = str(self._node.value)
        if self._node.style is None and len(text) > 1 and {text[0], text[-1]} <= _TYPOGRAPHIC_QUOTES:
            self.fail(f'found {self._quote(text)} in typographic quotes, expected straight ones (") or none')
        return text

    def unfolded_text(self) -> str:
        """Returns a scalar with a line break wherever the file has one, also where YAML joins the lines."""
        written = self._source[self._node.start_mark.index : self._node.end_mark.index]
        spaced = re.sub(r"\r\n?|\n", "\n\n", written)  # YAML keeps the break of an empty line
        node = Loader(spaced).get_single_node()
        return "" if node is None else str(node.value)

    def _quoting_advice(self) -> str:
        """Returns advice for what may be meant as text, such as `{topic}`, `#` or `null`."""
        if isinstance(self._node, yaml.CollectionNode):
            is_written = bool(self._node.flow_style)
        else:
            rest = self._source[self._node.start_mark.index :].lstrip(" \t")
            is_written = bool(self._node.value) or rest.startswith(("#", "&"))
        return "; if it is meant as text, put it in quotes" if is_written else ""

    def literal_text(self) -> str | None:
        """A scalar as YAML has it, with no-break spaces around it as its first or last letters. None for all else."""
        if not isinstance(self._node, yaml.ScalarNode) or self._kind == "null":
            return None
        start, end = self._node.start_mark.index, self._node.end_mark.index
        if self._node.style is not None:
            return str(self._node.value)
        before = self._source[len(self._source[:start].rstrip()) : start].rpartition("\n")[2].lstrip(" ")
        after = re.split(r" #|[\r\n,}]", self._source[end:], maxsplit=1)[0].rstrip(" ")
        before, after = (part if ODD_SPACES.search(part) else "" for part in (before, after))
        return f"{before}{self._node.value}{after}"

    def string(self, expected: str) -> str:
        """A scalar that YAML too takes for text: `no` and `1` are asked to be put in quotes."""
        text = self.text(expected)
        if self._kind not in _TEXTS:
            self.fail(f"found {self.describe()}, expected {expected}; put it in quotes")
        return text

    def flag(self) -> bool:
        """`true` or `false`, or what else YAML takes for them: `True`, `no`, `ON`."""
        text = self.text("true or false")
        if text.lower() not in Loader.bool_values:
            self.fail(f"found {text[:20]!r}, expected true or false")
        return bool(Loader.bool_values[text.lower()])

    def parsed(self, parse: Callable[[str], T], expected: str) -> T:
        """A scalar's text put through `parse`, whose `ValueError` becomes an error with its place."""
        text = self.text(expected)
        try:
            return parse(text)
        except ValueError as problem:
            self.fail(str(problem))

    def entries(self, expected: str) -> dict[str, tuple[YamlValue, YamlValue]]:
        """A mapping as key → (the key's item, the value's item), in the file's order."""
        if not isinstance(self._node, yaml.MappingNode):
            self.fail(f"found {self.describe()}, expected {expected}")
        entries: dict[str, tuple[YamlValue, YamlValue]] = {}
        for key_node, value_node in self._node.value:
            key = self._child(key_node)
            name = key.string("a key")
            if name in entries:
                first = entries[name][0]._node.start_mark.line + 1
                key.fail(f"key {self._quote(name)} is given twice, first in line {first}")
            entries[name] = key, self._child(value_node)
        return entries

    def fields(self, known: Sequence[str], *, required: Sequence[str] = (), expected: str) -> dict[str, YamlValue]:
        """A mapping with a closed list of keys: those that are there, as name → value."""
        entries = self.entries(expected)
        for name, (key, _) in entries.items():
            if name not in known:
                key.fail(f"unknown key {name!r}{did_you_mean(name, known)}")
        for name in required:
            if name not in entries:
                self.fail(f"the key {name!r} is missing in {expected}")
        return {name: value for name, (_, value) in entries.items()}

    def elements(self, expected: str) -> Iterator[YamlValue]:
        """A list's elements."""
        if not isinstance(self._node, yaml.SequenceNode):
            self.fail(f"found {self.describe()}, expected {expected}")
        return (self._child(node) for node in self._node.value)

    @property
    def _kind(self) -> str:
        tag = str(self._node.tag)
        return tag.removeprefix(_TAGS) if tag.startswith(_TAGS) else tag


def read(file: Path, *, may_be_empty: bool = False) -> YamlValue:
    """The one document in a YAML file.

    Raises:
        ConfigError: the file cannot be read, or is not YAML.
    """
    try:
        with file.open("rb") as stream:
            data = stream.read(FILE_SIZE_MAX + 1)
    except OSError as problem:
        reason = (problem.strerror or str(problem)).lower()
        raise ConfigError(f"{file}: cannot be read: {reason}", file=str(file)) from None
    return parse(data, file, may_be_empty=may_be_empty)


def parse(data: bytes, file: Path, *, may_be_empty: bool = False) -> YamlValue:
    """The one document in a YAML text; `file` is what errors call it. Raises as `read` does."""
    if len(data) > FILE_SIZE_MAX:
        raise _error(file, 0, 0, f"found more than {FILE_SIZE_MAX} bytes, expected a YAML file")
    encoding = detect_encoding(data)
    try:
        text = data.decode(encoding).lstrip("\ufeff")
    except UnicodeDecodeError as problem:
        before = data[: problem.start].decode(encoding).lstrip("\ufeff")
        found = f"found the byte 0x{data[problem.start]:02x}, expected {encoding}; save the file as UTF-8"
        raise _error(file, *_position(before), found) from None
    try:
        loader = Loader(text)
        node = loader.get_single_node()
    except yaml.MarkedYAMLError as problem:
        mark = problem.problem_mark or problem.context_mark
        line, column = (mark.line, mark.column) if mark is not None else (0, 0)
        parts = [_NAME_IN_PROBLEM.sub(r"\1", part) for part in (problem.context, problem.problem) if part]
        sentence = "; ".join(filter(None, (f"not YAML: {', '.join(parts)}", advice_for(problem, text))))
        raise _error(file, line, column, sentence) from None
    except yaml.reader.ReaderError as problem:
        character = ord(text[problem.position])
        raise _error(
            file,
            *_position(text[: problem.position]),
            f"found the control character U+{character:04X}, expected text",
        ) from None
    except (ValueError, OverflowError):  # of chr(), for an escape such as "\U99999999"
        mark = loader.get_mark()
        problem_text = (
            "not YAML: found an escape that is not a character; put a value with backslashes in single quotes"
        )
        raise _error(file, mark.line, mark.column, problem_text) from None
    if node is None and may_be_empty:
        node = yaml.ScalarNode(f"{_TAGS}null", "", loader.get_mark(), loader.get_mark())
    if node is None:
        raise _error(file, 0, 0, "found an empty file, expected a mapping of keys to values")
    return YamlValue(file, node, text)


def _position(before: str) -> tuple[int, int]:
    """Line and column, from 0, of what follows `before`."""
    lines = re.split(r"\r\n?|\n", before)
    return len(lines) - 1, len(lines[-1])


def _error(file: Path, line: int, column: int, problem: str) -> ConfigError:
    if len(problem) > _PROBLEM_MAX:
        problem = f"{problem[: _PROBLEM_MAX // 4]}…{problem[-_PROBLEM_MAX * 3 // 4 :]}"
    return ConfigError(
        f"{file}:{line + 1}:{column + 1}: {problem}",
        file=str(file),
        line=line + 1,
        column=column + 1,
        problem=problem,
    )
