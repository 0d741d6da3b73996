"""`produce --key-template`: builds a row's key from its fields. Pure."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import NamedTuple

_PART = re.compile(r"(?P<text>[^{}]+)|(?P<brace>\{\{|\}\})|\{(?P<name>[^{}]+)\}|(?P<unpaired>.)")


class KeyTemplate(NamedTuple):
    """A key with places for fields.

    Attributes:
        form: for the operator `%`, with a `%b` for each name.
    """

    form: bytes
    names: tuple[str, ...]

    def fill(
        self, columns: Sequence[Sequence[bytes | None]], lines: Sequence[int], problems: dict[int, str]
    ) -> list[bytes | None]:
        """Returns each row's key, given a column for each name. A row with an empty field is added to `problems`."""
        rows = zip(*columns, strict=True)
        if all(map(all, columns)):
            return list(map(self.form.__mod__, rows))
        keys: list[bytes | None] = []
        for line, row in zip(lines, rows, strict=True):
            empty = [name for name, field in zip(self.names, row, strict=True) if not field]
            if empty:
                problems.setdefault(line, empty_field(empty[0]))
            keys.append(None if empty else self.form % row)
        return keys


def empty_field(name: str) -> str:
    """Returns why a row is refused. With a gap in their keys, the rows of several devices would share one key."""
    return f"{name!r} has no value, which --key-template needs; --on-error skip leaves out such rows"


def parse_key_template(text: str) -> KeyTemplate:
    """Returns the template in a text. Raises `ValueError`.

    >>> parse_key_template("farm/{device}/{{100%}}")
    KeyTemplate(form=b'farm/%b/{100%%}', names=('device',))
    """
    form = b""
    names = []
    for part in _PART.finditer(text):
        if part["unpaired"]:
            raise ValueError(
                f"found {text!r}, expected a field's name between each pair of braces, as in 'farm/{{device}}/state'; "
                "write a brace of the key itself twice"
            )
        if part["name"]:
            names.append(part["name"])
            form += b"%b"
        else:
            form += os.fsencode(part["text"] or part["brace"][0]).replace(b"%", b"%%")
    if not names:
        raise ValueError(
            f"found {text!r}, expected a field in braces, as in 'farm/{{device}}/state'; --record-key gives all "
            "records the same key"
        )
    return KeyTemplate(form, tuple(names))
