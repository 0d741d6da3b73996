"""An MQTT server that routes everything to one plant's topic. A node's own server has the routes of its start."""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys

import msgspec
from support.mqtt_devices import connected, subscribe
from support.patience import PATIENCE

from zbroker.base.units import Address, parse_servers
from zbroker.shared.mqtt.report import decode_report
from zbroker.shared.mqtt.routes import OWN_TOPICS, Route
from zbroker.shared.mqtt.settings import MqttSettings
from zbroker.testing.nodes import wait_for

SESSION = "display"


class MqttServer(contextlib.ExitStack):
    """Runs during a `with` block, as a node would run it. An offline session collects all messages."""

    def __init__(self, node, topic, folder):
        super().__init__()
        self._node = node
        self._routes = (Route("#", topic),)
        self._log = folder / "mqtt.log"
        self._reports = folder / "mqtt.reports"
        self._login = ()

    def start(self):
        admin = self._node.admin
        for name, settings in OWN_TOPICS.items():
            admin.create_topic(name, **settings)
        if self._node.key:
            admin.add_user("device", None, publish="#", subscribe="#")
            self.callback(admin.remove_user, "device")
            self._login = ("device", admin.set_password("device"))
        self._spawn()
        wait_for(self._serves, PATIENCE, f"the MQTT server; see {self._log}")
        with self.connect(SESSION) as client:
            subscribe(client, "#")

    def _spawn(self):
        listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._address = Address(*listener.getsockname())
        node = self._node
        settings = MqttSettings(
            node=node.name, servers=parse_servers(node.servers), listen=self._address, key=node.key, routes=self._routes
        )
        words = ["mqtt", "serve", "--for-node", msgspec.json.encode(settings), f"--socket={listener.fileno()}"]
        with self._reports.open("wb") as reports, self._log.open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "zbroker", *words],
                stdin=subprocess.PIPE,
                stdout=reports,
                stderr=log,
                pass_fds=[listener.fileno()],
            )
        self.enter_context(process)
        self.callback(process.wait, PATIENCE)
        self.callback(process.terminate)

    def _serves(self):
        reports = map(decode_report, self._reports.read_bytes().splitlines())
        return any(report and report.is_serving for report in reports)

    def connect(self, session="", received=None):
        return connected(str(self._address), self._login, session, received)

    @property
    def said(self):
        return self._log.read_text()
