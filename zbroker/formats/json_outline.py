"""Shortens the beginning of a JSON object to what a parser has to remember of it. Pure.

Python's parser cannot resume, and parsing a large object again for each chunk would take quadratic time. An outline
stands in for the chunks so far: whatever text follows, the parser ends or fails as it would in the whole object.
"""

from __future__ import annotations

import json
import re

_FAULT_CHARACTERS = 20
"""More than any word or escape has that the end of a chunk may have cut."""

_CLOSED = re.compile(r"[\[{][^\[\]{}]*+[\]}]")
_ELEMENTS = re.compile(r"\[[^\[{]*,")
_MEMBERS = re.compile(r"\{[^\[{]*,")
_DIGITS = re.compile(r"[0-9]{2,}")
_SPACES = re.compile(r"[ \t\r\n]{2,}")


def outline_of(error: json.JSONDecodeError) -> str:
    """Returns the outline of an object's beginning, given the error with which the parser has stopped in it.

    >>> try:
    ...     json.loads('{"key":"a","value":[[1,2],{"b":3},"a long te')
    ... except json.JSONDecodeError as error:
    ...     print(outline_of(error))
    {"":0,"":[0,"
    """
    text = error.doc
    valid = len(text) if error.msg.startswith("Unterminated string") else error.pos
    outline = _with_empty_strings(text[:valid])
    count = 1
    while count:
        outline, count = _CLOSED.subn('""', outline)
    outline = _ELEMENTS.sub("[0,", outline)
    outline = _MEMBERS.sub('{"":0,', outline)
    outline = _DIGITS.sub("1", outline)
    return _with_single_spaces(outline) + _with_single_spaces(text[valid:])[:_FAULT_CHARACTERS]


def _with_empty_strings(text: str) -> str:
    """Returns valid JSON without the contents of its strings. The JSON may end within a string or an escape."""
    parts = text.replace("\\\\", "").replace('\\"', "").split('"')
    emptied = '""'.join(parts[::2])
    if len(parts) % 2:
        return emptied
    return emptied + ('"\\' if parts[-1].endswith("\\") else '"')


def _with_single_spaces(text: str) -> str:
    """Returns a text with one character for each run of white space. Within a string, a first tab is the fault."""
    return _SPACES.sub(lambda found: "\n" if "\n" in found[0] else found[0][0], text)
