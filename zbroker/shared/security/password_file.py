"""Reads Mosquitto's password file, which has a line `USER:HASH` for each user. Pure.

No sentence quotes what follows a colon, or a line without one: that may be a password.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from zbroker.base.encodings import detect_encoding
from zbroker.shared.security.passwords import hash_problem
from zbroker.shared.security.rights import name_problem


class PasswordFile(NamedTuple):
    """The hashes of a file by user name, and why each other line is of no use, by its number."""

    hashes: dict[str, str]
    problems: dict[int, str]


def parse_password_file(data: bytes) -> PasswordFile:
    """Returns the users in a file's content. Empty lines and comments are skipped."""
    text = data.decode(detect_encoding(data), errors="replace")
    found = PasswordFile({}, {})
    for number, written in enumerate(re.split(r"\r\n|\r|\n", text), 1):
        line = written.lstrip("\ufeff").strip()  # joined files have a byte order mark in the middle
        if not line or line.startswith("#"):
            continue
        name, _, password_hash = (part.strip() for part in line.partition(":"))
        if problem := _line_problem(name, password_hash, found.hashes):
            found.problems[number] = problem
        else:
            found.hashes[name] = password_hash
    return found


def _line_problem(name: str, password_hash: str, earlier: dict[str, str]) -> str:
    if not (name and password_hash):
        return "expected USER:HASH, as `mosquitto_passwd` writes it"
    if problem := name_problem(name):
        return f"{problem}; give these devices a user with another name"
    if not password_hash.startswith("$"):
        return f"user {name} has a password in place of a hash; `mosquitto_passwd -U FILE` converts such a file"
    if problem := hash_problem(password_hash):
        return f"user {name}: {problem}; set this password with `zbroker user password {name} --stdin`"
    if earlier.get(name, password_hash) != password_hash:
        return f"user {name} has another hash in an earlier line; remove one of the lines"
    return ""
