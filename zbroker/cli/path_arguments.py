"""Expands `*`, `?` and `~` in the arguments that name files, for shells that do not, as cmd and PowerShell.

Click would do that to every argument, and to `$NAME` and `%NAME%` too: a topic's pattern or a value would change.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterator, Sequence

import click

from zbroker.cli.help import trial_context

_HOME = re.compile(r"~(?=[/\\]|$)")
_WILDCARD = re.compile(r"[*?]")


def expand_paths(command: click.Command, arguments: Sequence[str]) -> list[str]:
    """Returns a command's arguments with expanded paths. A pattern that matches no file stays, as in a shell."""
    # The parser does not say where a value came from, so each word that might change is replaced by a unique label.
    labelled = [f"\0{at}" if _may_change(word) else word for at, word in enumerate(arguments)]
    if labelled == list(arguments):
        return labelled
    paths = set(_path_values(command, labelled))
    expanded: list[str] = []
    for at, word in enumerate(arguments):
        expanded += _expand(word) if f"\0{at}" in paths else [word]
    return expanded


def _may_change(word: str) -> bool:
    return not word.startswith("-") and bool(_HOME.match(word) or _WILDCARD.search(word))


def _path_values(command: click.Command, arguments: Sequence[str]) -> Iterator[object]:
    """Yields the values of the parameters that are paths."""
    context = trial_context(command)
    if isinstance(command, click.Group):
        if arguments and (inner := command.get_command(context, arguments[0])):
            yield from _path_values(inner, arguments[1:])
        return
    values, _, _ = command.make_parser(context).parse_args(list(arguments))
    for param in command.params:
        if isinstance(param.type, click.Path):
            value = values.get(param.name or "")
            yield from value if isinstance(value, list | tuple) else [value]


def _expand(word: str) -> list[str]:
    path = os.path.expanduser(word) if _HOME.match(word) else word
    if not _WILDCARD.search(path):
        return [path]
    return sorted(glob.glob(path.replace("[", "[[]"))) or [path]  # on Windows, [ is a plain character
