"""A cluster with keys, and its users."""

from __future__ import annotations

import contextlib
import itertools
from pathlib import Path
from typing import Any

import zmq
from support.patience import PATIENCE
from support.rawclient import RawClient, use_key

from zbroker import Admin
from zbroker.protocol.frames import decode_cluster_change
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses


class Lab(contextlib.ExitStack):
    """Nodes with keys. Sockets that it makes end with it."""

    def __init__(self, folder: Path, nodes: int = 1, **settings: Any) -> None:
        super().__init__()
        self.folder, self.key = folder, folder / "cluster.key"
        cluster_key(self.key).write()
        self.cluster = self.enter_context(ClusterProcesses(folder, nodes, key=self.key, **settings))
        self.node, self.servers = self.cluster.nodes["node1"], self.cluster.servers
        self.admin = self.enter_context(Admin(self.servers, PATIENCE, key=self.key))
        self.context = self.enter_context(zmq.Context())
        self._numbers = itertools.count()

    def user(self, **rights: Any) -> Path:
        """A new user's key file. Its stem is the user's name."""
        file = self.folder / f"user{next(self._numbers)}.key"
        self.admin.add_user(file.stem, file, **rights)
        return file

    def topic(self, prefix: str = "topic") -> str:
        return self.admin.create_topic(f"{prefix}{next(self._numbers)}").name

    def raw(self, key: Path | str, **options: Any) -> RawClient:
        return self.enter_context(RawClient(self.node.servers, key, **options))

    def socket(self, kind: int, key: Path | str, **options: Any) -> zmq.Socket[bytes]:
        socket = self.enter_context(self.context.socket(kind))
        for name, value in {"linger": 0, "rcvtimeo": PATIENCE * 1000, **options}.items():
            setattr(socket, name, value)
        use_key(socket, key)
        return socket

    def subscriber(self, key: Path, *subjects: str) -> zmq.Socket[bytes]:
        """A socket whose subscriptions the node has seen."""
        socket = self.socket(zmq.XSUB, key)
        socket.connect(f"tcp://127.0.0.1:{self.node.port + 1}")
        for subject in (*subjects, "!cluster/"):
            socket.send(b"\x01" + subject.encode())
        self.pushed(socket)
        return socket

    def pushed(self, socket: zmq.Socket[bytes]) -> set[str]:
        """The topics that a subscriber has heard of until now. A new topic marks the present in its messages."""
        self.topic("marker")
        version, topics = self.admin.cluster().version, set()
        while True:
            subject, head, *_ = socket.recv_multipart()
            if subject != b"!cluster/":
                topics.add(subject.decode().partition("/")[0])
                continue
            change = decode_cluster_change(head)
            topics.update(change.topics)
            if change.metadata_offset >= version:
                return topics
