"""Other people's MQTT clients, each set up to publish the lines of its input and to print what `plant/#` brings.

All have their usual settings, but for a login, a QoS above 0, and a persistent session for the subscription: a clean
session misses what is published while it reconnects.
"""

from __future__ import annotations

import contextlib
import json
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

from support.tools import need, need_browser

HERE = Path(__file__).parent
NODE_RED = HERE / "node_red"
Commands = list[list[object]]
"""A client's processes. The first one reads the lines."""


class Login(NamedTuple):
    """What a client is told. Its name is its user, its client id and the end of its topic."""

    name: str
    password: str
    addresses: list[str]
    folder: Path


def mosquitto(login: Login) -> Commands:
    (address,) = login.addresses
    host, port = address.split(":")
    common = ["-h", host, "-p", port, "-u", login.name, "-P", login.password, "-q", 1]
    return [
        [need("mosquitto_pub"), *common, "-t", f"plant/{login.name}", "-l"],
        [need("mosquitto_sub"), *common, "-t", "plant/#", "-i", login.name, "-c"],
    ]


def paho3(login: Login) -> Commands:
    return [[sys.executable, HERE / "paho_client.py", *login.addresses, login.name, login.password, "3.1.1"]]


def paho5(login: Login) -> Commands:
    return [[sys.executable, HERE / "paho_client.py", *login.addresses, login.name, login.password, "5"]]


def mqttjs(login: Login) -> Commands:
    return [[need("node"), HERE / "mqttjs_client.js", ",".join(login.addresses), login.name, login.password]]


@contextlib.contextmanager
def served_page() -> Iterator[tuple[str, Callable[[Login], Commands]]]:
    """Serves page.html. Yields the page's origin, and the program that opens the page in Chromium."""
    need_browser()
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=HERE)) as server:
        origin = f"http://127.0.0.1:{server.server_port}"

        def page(login: Login) -> Commands:
            words = [f"{origin}/page.html", ",".join(login.addresses), login.name, login.password]
            return [[sys.executable, HERE / "chromium_client.py", *words]]

        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield origin, page
        finally:
            server.shutdown()


def node_red(login: Login) -> Commands:
    """Node-RED drops the lines that come while it is not connected, so it prints the others after `acked`."""
    (address,) = login.addresses
    host, port = address.split(":")
    broker = {"broker": host, "port": port, "clientid": login.name, "cleansession": False, "keepalive": 60}
    nodes = {
        "start": {"type": "inject", "once": True, "wires": [["lines"]]},
        "lines": {"type": "file in", "filename": "/dev/stdin", "format": "lines", "wires": [["out"]]},
        "out": {"type": "mqtt out", "broker": "server", "topic": f"plant/{login.name}", "qos": "1"},
        "done": {"type": "complete", "scope": ["out"], "wires": [["mark"]]},
        "mark": {"type": "template", "field": "payload", "template": "acked {{{payload}}}", "wires": [["print"]]},
        "in": {"type": "mqtt in", "broker": "server", "topic": "plant/#", "qos": "2", "wires": [["print"]]},
        "print": {"type": "debug", "active": True, "console": True, "tosidebar": False, "complete": "payload"},
    }
    flows = [
        {"id": "tab", "type": "tab"},
        {"id": "server", "type": "mqtt-broker", "protocolVersion": "4", **broker},
        *({"id": name, "z": "tab", "x": 0, "y": 0, "wires": [], **node} for name, node in nodes.items()),
    ]
    files = {
        "flows.json": flows,
        "flows_cred.json": {"server": {"user": login.name, "password": login.password}},
        # Without an editor, Node-RED opens no port. Without telemetry, it connects to nothing but the broker.
        "settings.json": {"httpRoot": False, "credentialSecret": False, "telemetry": {"enabled": False}},
    }
    for name, content in files.items():
        (login.folder / name).write_text(json.dumps(content))
    program = NODE_RED / "node_modules" / "node-red" / "red.js"
    return [[need("node"), program, "-u", login.folder, "-s", login.folder / "settings.json", "flows.json"]]


def telegraf(login: Login) -> Commands:
    server = f"""
        servers = {json.dumps([f"tcp://{address}" for address in login.addresses])}
        username = "{login.name}"
        password = "{login.password}"
        qos = 1
    """
    # By default it would flush every 10 s.
    agent = '[agent]\nomit_hostname = true\nflush_interval = "200ms"'
    publisher = f"""{agent}
        [[inputs.tail]]
        files = ["/dev/stdin"]
        pipe = true
        path_tag = ""
        data_format = "influx"
        [[outputs.mqtt]]
        {server}
        topic = "plant/{login.name}"
        data_format = "influx"
    """
    subscriber = f"""{agent}
        [[inputs.mqtt_consumer]]
        {server}
        topics = ["plant/#"]
        topic_tag = ""
        client_id = "{login.name}"
        persistent_session = true
        data_format = "influx"
        [[outputs.file]]
    """
    configs = {login.folder / "publisher.conf": publisher, login.folder / "subscriber.conf": subscriber}
    for path, text in configs.items():
        path.write_text(text)
    return [[need("telegraf"), "--config", path] for path in configs]
