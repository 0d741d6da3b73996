"""The values that the steps of a deployment exchange. Machines store `Record` as JSON, so its fields must stay."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec


class DeployError(Exception):
    """A deployment cannot continue. The message may have several lines."""


class Terminal(Protocol):
    """The person who deploys."""

    def say(self, text: str) -> None:
        """Shows the plan or the progress."""

    def warn(self, text: str) -> None:
        """Shows a warning, once."""

    def confirm(self, risks: Sequence[str]) -> None:
        """Raises an exception unless the person accepts the risks."""

    def ask_password(self, machine: str) -> str:
        """Returns the password for sudo."""


class File(msgspec.Struct, frozen=True):
    """A file's hash and mode."""

    digest: str
    is_executable: bool = False


Files = Mapping[str, File]
"""Files by their path relative to a node's folder."""


class Contents(dict[str, bytes]):
    """The contents of files, by hash."""

    def add(self, content: bytes, *, is_executable: bool = False) -> File:
        """Stores a file's content, and returns the reference to it."""
        digest = hashlib.sha256(content).hexdigest()
        self[digest] = content
        return File(digest, is_executable)


class Environment(msgspec.Struct, frozen=True):
    """A virtual environment on a machine. `code`, `requirements` and `wheels` are hashes."""

    path: str
    version: str
    code: str
    extras: tuple[str, ...] = ()
    requirements: str = ""
    """Empty if the environment was installed by hand."""
    wheels: str = ""


class Release(msgspec.Struct, frozen=True):
    """Everything that a deployment gives to one node."""

    files: Files
    unit: str
    environment: Environment
    left_out: tuple[str, ...] = ()
    """Services that were removed from the files because their keys do not exist yet."""


class Record(msgspec.Struct, frozen=True):
    """What a machine remembers about one node's deployments.

    `current` is the release that the node was last switched to, and `previous` is the one to which a rollback returns.
    A *switch* installs a release's files, and restarts or reloads the node.
    """

    current: Release | None = None
    previous: Release | None = None
    serial: int = 0
    """The number of the last deployment that included this node."""
    source: str = ""
    """The hash of that deployment's folder and package."""
    is_finished: bool = True
    written: Mapping[str, tuple[str, ...]] = {}
    """The hashes that each deployed file may have, unless somebody has edited the file on the machine."""
    unconfirmed: tuple[str, ...] | None = None
    """From a switch until the node is seen to work: the services that have changed."""
    stopped_apps: tuple[str, ...] = ()


def digest_of(*values: object) -> str:
    """Returns a hash of values that JSON can represent."""
    return hashlib.sha256(msgspec.json.encode(values, order="sorted")).hexdigest()


def differing(old: Files, new: Files) -> set[str]:
    """Returns the paths that were added, changed or removed."""
    return {path for path in {*old, *new} if old.get(path) != new.get(path)}
