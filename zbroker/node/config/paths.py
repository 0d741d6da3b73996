"""Resolves the paths in a node's file. They start at the file's folder, and may have `~`, `$NAME` and `${NAME}`.

There is one exception to the expansion: a file or a data folder that exists under the literal name stays in use. For
example, a node with `data: $HOME/data` may have its records in a folder that is really called `$HOME`, from a version
that expanded no variables. With the expanded path, it would silently begin anew on an empty folder.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

from zbroker.base.local_paths import remote_path_problem
from zbroker.base.path_probe import unanswered
from zbroker.base.system.files import HAS_DRIVE_LETTERS
from zbroker.errors import ConfigError
from zbroker.node.config.yaml import YamlValue

SHARED = "shared"
"""In a folder of `zbroker cluster init`, the folder with the files that every node gets."""
HOME = "/var/lib/zbroker"
"""Where the systemd unit expects a node's folder."""
DEPLOY_STATE = Path("/opt/zbroker/deploy")
"""Where `zbroker cluster deploy` keeps its records on a machine."""

_VARIABLE = re.compile(r"\$(?:\$|([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})", re.ASCII)


def file_path(item: YamlValue, expected: str) -> Path:
    """Returns the path of a file; relative if the path of the item's own file is. It never hangs on a dead share."""
    literal = _literal(item)
    with contextlib.suppress(ConfigError):
        if literal is not None and literal == _expanded(item, expected):
            return literal
    if literal is not None and not unanswered([literal]) and os.path.isfile(literal):
        return literal
    return _expanded(item, expected)


def absolute_file(item: YamlValue, expected: str) -> Path:
    """Returns the absolute path of a file, which a process in another folder can open too."""
    return absolute(file_path(item, expected))


def data_folder(item: YamlValue) -> tuple[Path, str]:
    """The absolute path of the data folder, and a warning if that may not be the folder that is meant."""
    literal = _literal(item)
    has_data = literal is not None and os.path.exists(literal / "node.json")
    try:
        meant = absolute(_expanded(item, "the path of a folder"))
    except ConfigError:
        if not has_data:
            raise
        meant = None
    if literal is not None and has_data and absolute(literal) != meant:
        advice = f"to use {meant}, stop the node and move the folder there" if meant else "give it a plain name"
        used = absolute(literal)
        return (
            used,
            f"{item.location}: the folder that is literally called {str(used)!r} has data and stays in use; {advice}",
        )
    assert meant is not None
    if not HAS_DRIVE_LETTERS and re.search(r"\\|%\w+%", item.text("")):
        return meant, f"{item.location}: this looks like a path of Windows; here it is the folder {meant}"
    return meant, ""


def absolute(path: Path) -> Path:
    """The absolute path, without following links."""
    return Path(os.path.abspath(path))


def _literal(item: YamlValue) -> Path | None:
    """The path with nothing but `~` expanded."""
    text = item.literal_text()
    return item.file.parent / os.path.expanduser(text) if text and "\0" not in text else None


def _expanded(item: YamlValue, expected: str) -> Path:
    text = item.text(expected)
    if not text or "\0" in text:
        item.fail(f"found {text!r}, expected {expected}")

    def value_of(variable: re.Match[str]) -> str:
        name = variable[1] or variable[2]
        if name is None:
            return "$"
        value = os.environ.get(name) or (os.path.expanduser("~") if name == "HOME" else "")  # services may have none
        return value or item.fail(f"found {text!r}, but the variable {name} is not set; set it, or write $$ for a $")

    expanded = _VARIABLE.sub(value_of, text)
    if problem := remote_path_problem(expanded, item.file.parent):
        item.fail(problem)
    try:
        return item.file.parent / Path(expanded).expanduser()
    except RuntimeError:
        item.fail(f"found {text!r}, expected {expected}: there is no such user")
