"""Suggests how to repair a text that is not YAML. Pure.

PyYAML's errors speak of aliases and tokens, while the usual cause is a missing quote. For example, `password: *x` gives
"found undefined alias", and the advice is to put a value that begins with * in quotes.
"""

from __future__ import annotations

import re

import yaml

_INDICATORS = ("an alias", "an anchor", "a tag", "a block scalar", "a directive")
"""What PyYAML was scanning when a value began with *, &, !, |, > or %."""
_FIRST_CHARACTER = ("found undefined alias", "found undefined tag handle", "cannot start any token")
_HAS_VALUE = re.compile(r":\s+\S|[\[{]")


def advice_for(error: yaml.MarkedYAMLError, text: str) -> str | None:
    """Returns the way out of an error, if one is known. It repeats no value, since that may be a password."""
    context = error.context or ""
    problem = error.problem or ""
    mark = error.problem_mark
    if mark is None:
        return None
    if "character '\\t'" in problem:
        return "indent with spaces, not with tabs"
    if context.endswith(_INDICATORS) and error.context_mark is not None:
        return _quote_first(text[error.context_mark.index])
    if any(part in problem for part in _FIRST_CHARACTER) or problem.startswith(("sequence entries", "mapping keys")):
        return _quote_first(text[mark.index])
    if "double-quoted" in context and "escape" in problem:
        return "put a value with backslashes in single quotes"
    before = text[mark.index - mark.column : mark.index]
    if problem.startswith("mapping values") and _HAS_VALUE.search(before):
        return "put a value that has ': ' or ends with ':' in quotes"
    if isinstance(error, yaml.parser.ParserError) and _is_inside_value(error, before, text[mark.index :][:1]):
        return "if a value has brackets, braces, commas, ? or quotes, put the whole value in quotes"
    return None


def _quote_first(character: str) -> str:
    return f"put a value that begins with {character} in quotes"


def _is_inside_value(error: yaml.MarkedYAMLError, before: str, found: str) -> bool:
    """Returns whether the parser stopped within a value, rather than at an indentation or after an open bracket."""
    if not before.strip() or not found:
        return False
    if "flow" not in str(error.context) or found in "[{?":
        return True
    return bool(error.context_mark and error.problem_mark and error.context_mark.line == error.problem_mark.line)
