"""Chooses the keys for a client's ZeroMQ handshakes, and works out why the nodes refuse them.

In a cluster with keys, connections use ZeroMQ's CURVE mechanism, for which the client needs its own key pair and the
cluster's public key. The cluster has several public keys during a rotation, so each is tried in turn. A replaced key
file is read again before each connection.

libzmq retries a failed handshake silently, so a wrong key would look like a node that is down. This module turns
libzmq's events into one of these reasons. ZAP is ZeroMQ's authentication protocol. If a node only closes the
connection, its unencrypted *greeting* shows which mechanism it uses.

=============== ==========================================================
reason          what libzmq reports
=============== ==========================================================
`no_key`        the mechanisms differ, and the client has no key
`unwanted_key`  the mechanisms differ, and the client has a key
`unknown_key`   ZAP's status 400
`other_cluster` the node closes every handshake, with each of the keys
=============== ==========================================================

A new client gives up once no node that it knows is left to try. Anybody on the network can forge these reports. So a
client that has been connected gives up only after a node has said, encrypted, that its key is removed.

One node's refusal is not final: it may be cut off, and not know a new user. A client with a key never tries without it.
"""

from __future__ import annotations

import contextlib
import socket
from collections import Counter
from collections.abc import Iterable
from typing import Literal

import zmq

from zbroker.base.units import Address
from zbroker.errors import ConfigError, KeyRefused
from zbroker.shared.security.keys import KeyFile, read_key

Reason = Literal["no_key", "unwanted_key", "unknown_key", "other_cluster"]

SENTENCES: dict[Reason, str] = {
    "no_key": "the cluster needs a key, and none was given; name a key file with --key, ZBROKER_KEY or key=",
    "unwanted_key": "the cluster has no keys, and {file} was given; leave out --key, ZBROKER_KEY or key=",
    "unknown_key": "the cluster does not know the key in {file}, or has removed it; ask an administrator, who can look "
    "for user {user} in `zbroker user list`",
    "other_cluster": "{file} is for another cluster, or older than this cluster's key; check the servers, or have an "
    "administrator run `zbroker key refresh` on a user's file",
}
ROUNDS = 3
"""How often each of the cluster's keys is tried before the node's greeting is looked at."""
GREETING_TIMEOUT = 1.0
_GREETING_START = b"\xff" + bytes(8) + b"\x7f\x03"
_MECHANISM = slice(12, 32)


class Handshakes:
    """The handshakes of one client."""

    def __init__(self, key: KeyFile | None) -> None:
        self._key = key
        self.is_removed = False
        self._modified = 0
        self._announced: dict[Address, list[str]] = {}
        """The cluster's public keys, as each node has last named them. They change during a rotation."""
        self._retired: set[str] = set()
        """Keys that the key file has had. They may be stolen."""
        self._server_keys: dict[Address, str] = {}
        self._closed: Counter[Address] = Counter()
        """Handshakes that each node has closed without a reason, since the last one that succeeded."""
        self._failed: dict[Address, Reason | None] = {}
        self._has_connected = False

    def prepare(self, sock: zmq.Socket[bytes], address: Address) -> None:
        """Gives a socket its keys before it connects to a node."""
        self._reload()
        if self._key is not None:
            candidates = self._candidates()
            if self._server_keys.get(address) not in candidates:
                self._server_keys[address] = candidates[0]
            self._key.connect(sock, self._server_keys[address])

    def _reload(self) -> None:
        """Takes a key file that was replaced. While it is missing or half copied, the old key stays."""
        if self._key is not None and self._key.in_memory:
            return
        with contextlib.suppress(OSError, ConfigError):
            if self._key is not None and (modified := self._key.path.stat().st_ctime_ns) != self._modified:
                old, self._key, self._modified = self._key, read_key(self._key.path), modified
                self.is_removed &= self._key.pair.public == old.pair.public
                self._retired = (self._retired | set(old.cluster)) - set(self._key.cluster)
                if self._key.cluster != old.cluster:
                    self._announced.clear()
                self._failed.clear()

    def _candidates(self) -> list[str]:
        announced = (key for keys in self._announced.values() for key in keys if key not in self._retired)
        return [] if self._key is None else list(dict.fromkeys((*self._key.cluster, *announced)))

    def on_announced(self, address: Address, keys: list[str]) -> None:
        """A node has named the cluster's public keys."""
        self._announced[address] = keys

    def on_success(self, address: Address) -> bool:
        """A handshake has succeeded. Returns whether the node has needed another of the cluster's keys."""
        self._has_connected = True
        self._failed.pop(address, None)
        return bool(self._closed.pop(address, 0)) and self._key is not None

    def on_closed(self, address: Address) -> bool:
        """A node has closed a handshake. Returns whether it is time to look at its greeting."""
        candidates = self._candidates()
        if (tried := self._server_keys.get(address)) in candidates:
            self._server_keys[address] = candidates[(candidates.index(tried) + 1) % len(candidates)]
        self._closed[address] += 1
        return self._closed[address] % (ROUNDS * max(1, len(candidates))) == 0

    def mismatch(self) -> Reason:
        """The reason if a node has another mechanism."""
        return "no_key" if self._key is None else "unwanted_key"

    def on_greeting(self, address: Address, mechanism: bytes) -> None:
        """A node that closes handshakes has this mechanism. Without one it is no node, but a forwarded port, say."""
        if address in self._closed:
            has_key = self._key is not None
            reason = self.mismatch() if mechanism == (b"NULL" if has_key else b"CURVE") else None
            self.on_failure(address, "other_cluster" if has_key and mechanism == b"CURVE" else reason)

    def on_failure(self, address: Address, reason: Reason | None) -> None:
        """A node has refused the client, or (None) cannot be reached."""
        self._failed[address] = reason

    def sentence(self, address: Address) -> str:
        """Why a node refuses the client; empty if it does not."""
        reason, key = self._failed.get(address), self._key
        return SENTENCES[reason].format(file=key and key.path, user=key and key.user) if reason else ""

    def final_error(self, nodes: Iterable[Address]) -> KeyRefused | None:
        """The error with which the client ends, if none of the nodes is left to try."""
        if all(address in self._failed for address in nodes):
            for address, reason in self._failed.items():
                if reason and ((reason == "unknown_key" and self.is_removed) or not self._has_connected):
                    return KeyRefused(f"{address}: {self.sentence(address)}", reason=reason)
        return None


def read_mechanism(host: str, port: int) -> bytes:
    """The security mechanism in a server's greeting (ZeroMQ's RFC 37); empty if it sends none. Blocks."""
    with contextlib.suppress(OSError), socket.create_connection((host, port), GREETING_TIMEOUT) as connection:
        connection.sendall(_GREETING_START)
        with connection.makefile("rb") as stream:
            return stream.read(_MECHANISM.stop)[_MECHANISM].rstrip(b"\0")
    return b""
