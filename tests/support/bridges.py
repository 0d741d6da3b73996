"""Bridges as processes, and the servers at their other end: Mosquitto and PostgreSQL, on loopback."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import paho.mqtt.client as paho
import sqlalchemy as sa

from support.patience import PATIENCE
from support.tools import missing
from zbroker import Consumer, Producer
from zbroker.base.system.readiness import wait_until_ready
from zbroker.testing.nodes import free_ports, wait_for


class BridgeProcess:
    """`zbroker bridge`, with its standard error in a file."""

    def __init__(self, log, arguments, **options):
        self.log = log
        with log.open("wb") as out:
            command = [sys.executable, "-m", "zbroker", "bridge", *map(str, arguments)]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, **options)

    @property
    def said(self):
        return self.log.read_text(errors="replace")

    def wait_to_say(self, text, times=1):
        def has_said():
            has_ended = self.process.poll() is not None
            found = self.said.count(text) >= times
            assert found or not has_ended, f"the bridge ended without saying {text!r}: {self.said}"
            return found

        wait_for(has_said, PATIENCE, f"{text!r} in {self.log}")
        return self

    def ready(self):
        return self.wait_to_say("bridge ready")

    def wait(self):
        return self.process.wait(PATIENCE)

    def stop(self):
        self.process.terminate()
        return self.wait()

    def kill(self):
        self.process.kill()
        self.process.wait()

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)


def tcp():
    return f"tcp://127.0.0.1:{free_ports(1)}"


def stored(servers, topic, **options):
    with Consumer(servers, topic, start="earliest", until_end=True, **options) as consumer:
        return list(consumer)


def values(servers, topic):
    return [record.value for record in stored(servers, topic)]


def count(admin, topic):
    return sum(admin.offsets(topic).values())


def fill(servers, topic, contents, keys=None, **options):
    with Producer(servers) as producer:
        producer.send_many(topic, contents, keys, **options).result(PATIENCE)


def numbers(first, end):
    return [b"%d" % number for number in range(first, end)]


def _listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def run_mqtt_until(client, condition):
    """Runs a paho client until a condition holds. paho's own `loop` fails on descriptors from 1,024 on."""
    while not condition():
        sockets = [client.socket()]
        readable, writable = wait_until_ready(sockets, sockets if client.want_write() else [], PATIENCE)
        assert readable or writable, "the MQTT broker does not answer"
        status = client.loop_read() if readable else client.loop_write()
        assert status == paho.MQTT_ERR_SUCCESS, paho.error_string(status)


class Mosquitto:
    """A broker with an unlimited queue, which keeps its sessions over an orderly restart."""

    def __init__(self, folder, *lines):
        self.program = shutil.which("mosquitto", path=f"{os.environ['PATH']}:/usr/sbin") or missing("no mosquitto")
        self.port = free_ports(1)
        self.url = f"mqtt://127.0.0.1:{self.port}"
        self._config, self._log = folder / "mosquitto.conf", folder / "mosquitto.log"
        self._clients = []
        common = [f"listener {self.port} 127.0.0.1", "max_queued_messages 0", "persistence true", "user root"]
        lines = [*common, f"persistence_location {folder}/", *(lines or ["allow_anonymous true"])]
        self._config.write_text("\n".join(lines) + "\n")

    def __enter__(self):
        return self.start()

    def __exit__(self, *_):
        for client in self._clients:
            client.disconnect()
            client.loop_stop()
        self.kill()

    def start(self):
        with self._log.open("ab") as log:
            self.process = subprocess.Popen([self.program, "-c", self._config], stdout=log, stderr=log)
        wait_for(lambda: _listens(self.port), PATIENCE, f"Mosquitto to listen; see {self._log}")
        return self

    def stop(self):
        self.process.terminate()
        self.process.wait(PATIENCE)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def publish(self, topic, payloads, qos=1, **options):
        """Returns once the broker has acknowledged all, or with QoS 0 once all are sent."""
        client = paho.Client(paho.CallbackAPIVersion.VERSION2)
        client.connect("127.0.0.1", self.port)
        # With the broker's answer unread, closing would reset the connection, and lose messages of QoS 0.
        run_mqtt_until(client, client.is_connected)
        sent = [client.publish(topic, payload, qos=qos, **options) for payload in payloads]
        run_mqtt_until(client, sent[-1].is_published)
        client.disconnect()

    def subscribe(self, topic):
        """The list into which a lasting session gets (topic, payload) pairs."""
        got, subscribed = [], []
        client = paho.Client(paho.CallbackAPIVersion.VERSION2, f"reader{len(self._clients)}", clean_session=False)
        client.on_message = lambda _client, _data, message: got.append((message.topic, bytes(message.payload)))
        client.on_subscribe = lambda *_: subscribed.append(True)
        client.reconnect_delay_set(0.1, 0.5)
        client.connect("127.0.0.1", self.port)
        client.subscribe(topic, qos=1)
        client.loop_start()
        self._clients.append(client)
        wait_for(lambda: subscribed, PATIENCE, "the subscription")
        return got

    @contextlib.contextmanager
    def subscription(self, topic):
        """Like `subscribe`, for the length of a block."""
        yield self.subscribe(topic)
        client = self._clients.pop()
        client.disconnect()
        client.loop_stop()


class Postgres:
    """A server with the user `ada`, whose password is `s3cret`. It refuses to run as root, so then `nobody` runs it."""

    def __init__(self, lan_address=""):
        """With a `lan_address`, it also listens there, for all machines of that network."""
        self._hosts = ",".join(filter(None, ["127.0.0.1", lan_address]))
        initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
        self._programs = Path(initdb or missing("PostgreSQL is not installed")).parent
        self._owner = {"user": "nobody"} if os.getuid() == 0 else {}
        self.port = free_ports(1)
        self.url = f"postgresql://ada:s3cret@127.0.0.1:{self.port}/postgres"

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            self._folder = folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zbroker-postgres-")))
            (folder / "password").write_text("s3cret")
            if self._owner:
                for path in (folder, folder / "password"):
                    shutil.chown(path, "nobody")
            options = ["-D", "data", "-U", "ada", "--pwfile=password", "-A", "md5", "-E", "UTF8", "--no-locale", "-N"]
            initdb = [self._programs / "initdb", *options]
            subprocess.run(initdb, cwd=folder, check=True, capture_output=True, **self._owner)
            with (folder / "data" / "pg_hba.conf").open("a") as rules:
                rules.write("host all all samenet md5\n")
            stack.callback(self.kill)
            self.start()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def start(self):
        # A crash of the server loses nothing that the system has, so the disk need not be waited for.
        options = ["-D", "data", "-h", self._hosts, "-p", str(self.port), "-k", self._folder, "-F", "-N", "20"]
        with (self._folder / "log").open("ab") as log:
            server = [self._programs / "postgres", *options]
            self._process = subprocess.Popen(server, cwd=self._folder, stdout=log, stderr=log, **self._owner)
        wait_for(self._answers, PATIENCE, "PostgreSQL to answer")

    def _answers(self):
        assert self._process.poll() is None, (self._folder / "log").read_text()
        with contextlib.suppress(sa.exc.OperationalError):
            return query(self.url, "select 1")

    def kill(self):
        """Ends all its processes at once. The next start is a recovery from a crash."""
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait(PATIENCE)


def query(url, statement):
    """The rows of a statement, as tuples."""
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        result = connection.execute(sa.text(statement))
        return [tuple(row) for row in result] if result.returns_rows else []


def row_count(url, table):
    """0 while there is no such table."""
    try:
        return query(url, f'select count(*) from "{table}"')[0][0]
    except sa.exc.DBAPIError:
        return 0


def wait_for_position(admin, group, offset):
    def is_there():
        known = group in [one.name for one in admin.groups()]
        return known and [one.offset for one in admin.describe_group(group).offsets] == [offset]

    wait_for(is_there, PATIENCE, f"{group} to commit {offset}")
