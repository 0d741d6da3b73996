"""Shows how two versions of a file differ, without the parts that may be secret.

A deployment shows this before it replaces a file that somebody has edited. The output may end up in logs, and the files
may have passwords. So lines are cut off where a secret could begin, such as at a quote or a URL, and `…` takes the
place of the rest. Hiding too much is preferred to showing a secret.
"""

from __future__ import annotations

import difflib
import re

LINES_MAX = 40
_SHOWN_SUFFIXES = (".py", ".yaml", ".yml", ".service")
_SECRET_FOLLOWS = re.compile(r"""(://|["']|(?:pass|pwd|secret|token|key|auth|env|(?<![a-z])pin)\w*).+""", re.IGNORECASE)
_ASSIGNMENT = re.compile(r"(\w=| -- ).+")
_CONTINUED = re.compile(r"""("{3}|'{3})(?s:\\.|.)*?(?:\1|\Z)|(?:\\\n.*?)+(?<!\\)$""", re.MULTILINE)
_PLAIN_SETTING = re.compile(
    r"\s*(# *)?((zbroker|node|nodes|one_of|name|data|voters|topics|limits|http|mqtt|mqtt_routes|\w*timeout):"
    r"|[\w.-]+:\s*([\d.]+:\d+)?$)"
)


def show_difference(path: str, old: bytes, new: bytes) -> str:
    """Returns the lines that differ, indented. Only Python programs and settings are shown."""
    if not path.endswith(_SHOWN_SUFFIXES) or re.search("keys/|secret|passw|credential", path.lower()):
        return "    (the content is not shown, because it may be secret)"
    before, after = (content.decode(errors="replace").splitlines() for content in (old, new))
    lines = list(difflib.unified_diff(before, after, n=0, lineterm=""))[2:]
    hidden = _continued_lines(before) | _continued_lines(after)
    shown = [line if line[0] == "@" else line[0] + _masked(path, line[1:], hidden) for line in lines[:LINES_MAX]]
    if len(lines) > LINES_MAX:
        shown.append(f"and {len(lines) - LINES_MAX} more lines")
    return "\n".join(f"    {line}" for line in shown or ["(only the line endings differ)"])


def _continued_lines(lines: list[str]) -> set[str]:
    """Returns the lines that continue a string or a setting, and so show no sign of a secret themselves."""
    return {line for match in _CONTINUED.finditer("\n".join(lines)) for line in match[0].split("\n")[1:]}


def _masked(path: str, line: str, hidden: set[str]) -> str:
    if line in hidden or (path.endswith(".service") and not re.match(r"\w+=|\[", line)):
        return "…"
    if path.endswith((".yaml", ".yml")) and not _PLAIN_SETTING.match(line):
        return re.sub(r"^(\s*(?:[\w.-]+: )?).+", r"\1…", line)
    return _SECRET_FOLLOWS.sub(r"\1…", _ASSIGNMENT.sub(r"\1…", line))
