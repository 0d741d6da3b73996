"""Implements the sink `pub:` with `--newest`, which sends a slow subscriber only the newest message.

A PUB socket drops the new messages of a slow subscriber and keeps the old ones, and `ZMQ_CONFLATE` cannot keep a
message of several frames. So this sink has a STREAM socket, which addresses each connection, and a `Viewer` for each.

A STREAM socket passes raw bytes. Each `Viewer` therefore speaks ZeroMQ's protocol with one subscriber, such as a
display of camera frames, and decides what that subscriber gets next. This module moves the bytes between the two.
"""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic

import zmq

from zbroker.base.zmq_calls import NOBLOCK, POLLIN, poll
from zbroker.client.records import Record
from zbroker.data.bridge.endpoint import TICK_S, BridgeRun
from zbroker.data.bridge.zeromq.sinks import PushSink
from zbroker.data.bridge.zeromq.sockets import frames_of
from zbroker.data.bridge.zeromq.viewer import NoSubscriber, Viewer

WRITES_QUEUED = 2
"""For each connection: the greeting and the READY, or the messages of a viewer that answers no PING."""


class NewestSink(PushSink):
    """Never waits for a viewer. A record is done with once it has replaced the viewers' older messages."""

    def __init__(self, job: BridgeRun) -> None:
        super().__init__(job)
        self._viewers: dict[bytes, Viewer | None] = {}
        """By connection. None stands for a peer that is no subscriber."""

    def open(self, _topics: Sequence[str]) -> None:
        self._open(zmq.STREAM, {zmq.SNDHWM: WRITES_QUEUED})

    def write(self, records: Sequence[Record]) -> int:
        self._read()
        messages = [frames_of(record) for record in records]
        for viewer in filter(None, self._viewers.values()):
            viewer.offer(messages)
        self._flush()
        self._job.messages += len(records)
        return len(records)

    def idle(self) -> None:
        self._read()
        self._flush()

    def _read(self) -> None:
        self._watch()
        until = monotonic() + TICK_S
        while monotonic() < until and poll([(self._socket, POLLIN)], 0):
            connection, data = self._socket.recv_multipart(NOBLOCK)
            if data:
                self._on_input(connection, data)
            elif connection in self._viewers:  # an empty frame stands for both the start and the end of a connection
                del self._viewers[connection]
            else:
                self._viewers[connection] = Viewer()

    def _on_input(self, connection: bytes, data: bytes) -> None:
        assert self._own is not None
        if (viewer := self._viewers.get(connection)) is None:
            return
        was_greeted = viewer.is_greeted
        try:
            viewer.on_input(data)
        except NoSubscriber:
            self._viewers[connection] = None
            self._job.warn_seldom(
                "kind",
                f"a program at {self._job.settings.sink} gets nothing; --newest requires a SUB without a password or "
                "key that speaks ZMTP 3, as libzmq 4 does",
            )
        if viewer.is_greeted and not was_greeted:
            self._own.on_handshake()

    def _flush(self) -> None:
        for connection, viewer in self._viewers.items():
            if viewer is not None and (output := viewer.output()):
                if self._send_to(connection, output):
                    viewer.on_sent()
                else:
                    viewer.on_full()

    def _send_to(self, connection: bytes, output: bytes) -> bool:
        """Returns whether the connection had room. A connection that has just ended has none."""
        try:
            self._socket.send_multipart([connection, output], NOBLOCK, copy=False)
        except zmq.ZMQError as error:
            if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                raise
            return False
        return True

    def close(self) -> bool:
        if self._own is not None:
            self._own.close()
            self._own = None
        return True
