"""Decides which users of `resources.yaml` get a key, and reads or makes their key files.

The cluster stores only public keys, and the secret keys are files in the folder of `resources.yaml`. A user without any
key in the cluster gets one, unless it uses only MQTT and no service names its key file. An existing file's key is added
only when the folder is applied to a cluster for the first time. Later, a key that the cluster lacks has been revoked,
and must not come back. If its user then needs a new key, a service's file is replaced, and any other file is reported
as being in the way.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from zbroker.base.system.file_names import local_name
from zbroker.errors import ConfigError
from zbroker.operations.deploy.resources.user_entries import needs_key
from zbroker.protocol.messages import User
from zbroker.shared.security.keys import KeyFile, KeyPair, read_key

DEVICE_KEYS = "keys"
"""The folder beside `resources.yaml` for the keys that no service uses. It is never deployed."""


class KeyFiles:
    """The key files of one run. Only `write` changes a file."""

    def __init__(self, folder: Path, of_services: Mapping[str, Path], trusted: Sequence[str], servers: str) -> None:
        """
        Args:
            folder: the folder of `resources.yaml`.
            of_services: the path of each user's file that a service names.
            trusted: the cluster's public keys.
            servers: the nodes' addresses.
        """
        self.of_services = of_services
        self._folder = folder
        self._trusted = tuple(trusted)
        self._servers = servers
        self._made: dict[str, KeyFile] = {}

    def missing_in(self, users: Sequence[User], known: Mapping[str, User], *, is_first: bool) -> list[KeyFile]:
        """Returns the keys that a cluster is to get. Raises `ConfigError` if a file is in the way.

        Args:
            known: the cluster's users.
            is_first: the folder was never applied to this cluster. Later, a key that the cluster lacks has been
                revoked, and must not come back.
        """
        keys = []
        for user in users:
            name = user.name
            has = known[name].keys if name in known else ()
            is_service = name in self.of_services
            if not (is_service or needs_key(user, known.get(name))):
                continue
            exists = self._path(name).exists()
            if name in self._made:
                key = self._made[name]
            elif exists and is_first and (is_service or not has):
                key = self._read(name)
            elif has:
                continue
            elif exists and not is_service:
                raise ConfigError(
                    f"the user {name} needs a new key, and {self._path(name)} is in the way; move that file away"
                )
            else:
                key = self.make(name)
            if key.pair.public not in has:
                keys.append(key)
        return keys

    def make(self, name: str) -> KeyFile:
        """Returns a user's new key, which is not written yet."""
        key = KeyFile(self._path(name), name, KeyPair(), self._trusted, self._servers)
        return self._made.setdefault(name, key)

    def is_new(self, key: KeyFile) -> bool:
        """Returns whether this run has made a key."""
        return key.user in self._made

    def write(self, key: KeyFile) -> None:
        """Writes a key that this run has made."""
        key.path.parent.mkdir(0o700, parents=True, exist_ok=True)
        key.write(replace=key.user in self.of_services)

    def _path(self, name: str) -> Path:
        return self.of_services.get(name, self._folder / DEVICE_KEYS / local_name(f"{name}.key"))

    def _read(self, name: str) -> KeyFile:
        key = replace(read_key(self._path(name)), path=self._path(name))
        if key.user != name or key.is_cluster_key:
            raise ConfigError(f"{key.path} is not a key of the user {name}; move that file away")
        if set(key.cluster).isdisjoint(self._trusted):
            raise ConfigError(
                f"{key.path} does not trust this cluster's key; move the file away, or update it with "
                "`zbroker key refresh`"
            )
        return key
