"""The servers that all ways in and out use, and one plant's topic on them."""

from __future__ import annotations

import contextlib
import http.client
import logging
import secrets
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

import zmq
from operations.console.visitors import Answer, Visitor
from records.commands import Command
from records.mqtt_server import MqttServer
from records.readings import Plant
from support.bridges import Mosquitto
from support.patience import PATIENCE
from support.rawclient import use_key

from zbroker import Admin
from zbroker.client.logger import log
from zbroker.testing.nodes import NodeProcess, wait_for
from zbroker.testing.web import WebProcess


@dataclass
class Setting:
    node: NodeProcess
    admin: Admin
    web: WebProcess
    visitor: Visitor
    mosquitto: Mosquitto
    folder: Path
    plant: Plant
    mqtt_server: MqttServer | None = None

    @property
    def servers(self):
        return self.node.servers

    @property
    def topic(self):
        return self.plant.topic

    def new_name(self):
        return f"n{secrets.token_hex(6)}"

    def new_topic(self):
        return self.admin.create_topic(self.new_name(), partitions=self.plant.partitions).name

    def start(self, *words, data=b""):
        return Command(self.folder, [*words, "--servers", self.servers], data)

    def run(self, *words, data=b""):
        command = self.start(*words, data=data)
        assert command.wait() == 0, command.said
        return command

    @contextlib.contextmanager
    def bridge_from(self, source, *options):
        bridge = self.start("bridge", source, f"topic:{self.topic}", *options)
        try:
            wait_for(lambda: "bridge ready" in bridge.said, PATIENCE, f"the bridge from {source}")
            yield
        finally:
            bridge.process.terminate()
        assert bridge.wait() == 0, bridge.said

    @contextlib.contextmanager
    def warnings(self):
        """Yields a list that has the warnings of this process's clients after the block."""
        lines = []
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda record: lines.append(record.getMessage())
        log.flush(PATIENCE)
        logging.getLogger("zbroker").addHandler(handler)
        try:
            yield lines
            log.flush(PATIENCE)
        finally:
            logging.getLogger("zbroker").removeHandler(handler)

    def ask(self, path, body=None, **parameters):
        """Returns the response of `zbroker web` to a GET, or to a POST if there is a body."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.web.port, PATIENCE)) as connection:
            connection.request("GET" if body is None else "POST", f"{path}?{urlencode(parameters)}", body)
            response = connection.getresponse()
            return Answer(response.status, response.headers, response.read())

    def ask_plain_port(self, *frames):
        """Returns the frames of the first reply that is not `again`."""
        with zmq.Context() as context, context.socket(zmq.REQ) as socket:
            socket.linger = 0
            socket.rcvtimeo = PATIENCE * 1000
            use_key(socket)
            socket.connect(f"tcp://{self.node.plain}")

            def exchange():
                socket.send_multipart([frame.encode() if isinstance(frame, str) else frame for frame in frames])
                reply = socket.recv_multipart()
                assert reply[0] != b"error", reply
                return reply[0] != b"again" and reply

            return wait_for(exchange, PATIENCE, "the plain port")

    def request(self, path, body=None, **parameters):
        answer = self.ask(path, body, **parameters)
        assert answer.status == 200, answer.body
        return answer
