"""Finds the deployed files that pip reads for `requirements.txt`.

A node gets a new virtual environment whenever its requirements change. Hashing `requirements.txt` alone would miss an
edit of a list that it includes, or of a local package that it names.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator

from zbroker.base.encodings import detect_encoding
from zbroker.operations.deploy.model import Contents, DeployError, Files

REQUIREMENTS = "requirements.txt"
_ARCHIVES = (".whl", ".zip", ".tar", ".gz", ".tgz", ".bz2", ".xz")
_OPTION = re.compile(r"""(?:^|\s)(--(?:requirement|constraint|find-links|editable)|-[rcfe])[=\s]*(".*?"|'.*?'|\S+)""")


def requirement_files(files: Files, contents: Contents) -> set[str]:
    """Returns `requirements.txt`, the lists that it includes, and the files of the local packages that they name."""
    lists: set[str] = set()
    packages: set[str] = set()
    unread = {REQUIREMENTS} & files.keys()
    while unread:
        path = unread.pop()
        lists.add(path)
        for line in _lines(contents[files[path].digest]):
            if not line.startswith("-"):
                packages |= _local_package(line, files)
            for option, quoted in _OPTION.findall(line):
                value = quoted.strip("\"'")
                beside_list = _below(posixpath.join(posixpath.dirname(path), value), files)
                if option in ("-f", "--find-links"):
                    packages |= {file for file in beside_list or _below(value, files) if file.endswith(_ARCHIVES)}
                elif option not in ("-e", "--editable"):
                    unread |= beside_list - lists
                elif _below(_location(value), files):
                    raise DeployError(
                        f"{path}: {value} cannot be editable, because pip installs it from a temporary folder; "
                        f"replace the line with ./{value.removeprefix('./')}"
                    )
    return lists | packages


def _lines(content: bytes) -> Iterator[str]:
    text = content.decode(detect_encoding(content), errors="replace").lstrip("\ufeff")
    text = re.sub(r"(?m)(^|[ \t])#.*", "", text)
    return map(str.strip, re.sub(r"\\\r?\n", "", text).splitlines())


def _location(requirement: str) -> str:
    """Returns a requirement without its extras, marker, options and `name @ file:`."""
    return re.sub(r"^(.*@\s*)?file:|\s*([\[;#]|\s--).*", "", requirement)


def _local_package(requirement: str, files: Files) -> set[str]:
    location = _location(requirement)
    is_path = "/" in location or "file:" in requirement or location.endswith((".", *_ARCHIVES))
    return _below(location, files) if is_path else set()


def _below(location: str, files: Files) -> set[str]:
    location = posixpath.normpath(location)
    return {path for path in files if location == "." or f"{path}/".startswith(f"{location}/")}
