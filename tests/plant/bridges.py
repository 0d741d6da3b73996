"""The parts that are bridges, each with the program or the server at its outer end."""

from __future__ import annotations

import re
import threading
from typing import ClassVar

import paho.mqtt.publish
import zmq
from plant.outcomes import Event, Outcome, Promise, Round
from plant.part import ZBROKER, Reader, Writer, number_in
from support.archives import archived
from support.bridges import query, row_count, stored, tcp
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.data.bridge.mqtt.connection import SESSION_EXPIRY_S

BRIDGE = (*ZBROKER, "bridge")


def open_socket(part, kind):
    socket = part.plant.enter_context(part.plant.context.socket(kind))
    socket.linger = 0
    socket.rcvtimeo = PATIENCE * 1000
    return socket


# Into topics ---

NOBODY_LISTENS = Outcome(
    "A PUB socket drops its messages while no subscriber is connected.", lost=(Round.EARLY, Round.MEANWHILE)
)


class SubSource(Writer):
    name = "sub"
    title = "bridge from `sub:`"
    promise = Promise.AT_MOST_ONCE
    outcomes: ClassVar = {
        Event.AWAY_10_DAYS: NOBODY_LISTENS,
        Event.AWAY_60_DAYS: NOBODY_LISTENS,
        Event.SITE_IMAGE: Outcome(
            "Records that are newer than the disk image are lost. The PUB socket also drops its messages "
            "while the bridge is down.",
            lost=(Round.UNSAVED, Round.MEANWHILE),
        ),
    }

    def set_up(self):
        self._address = tcp()
        self._publisher = open_socket(self, zmq.XPUB)
        self._publisher.xpub_verbose = True
        self._publisher.bind(self._address)

    def command(self):
        return [*BRIDGE, f"sub:{self._address}", f"topic:{self.name}"]

    def start(self):
        while self._publisher.poll(0):  # the subscriptions of earlier bridges
            self._publisher.recv()
        super().start()

    def wait_until_listening(self):
        while self._publisher.recv() != b"\x01":
            continue

    def feed(self, messages):
        for message in messages:
            self._publisher.send_multipart([message.key, message.value])


class PullSource(Writer):
    name = "pull"
    title = "bridge from `pull:`"
    promise = Promise.AT_MOST_ONCE

    def set_up(self):
        self._address = tcp()
        self._pusher = open_socket(self, zmq.PUSH)
        self._pusher.connect(self._address)

    def command(self):
        return [*BRIDGE, f"pull:{self._address}", f"topic:{self.name}", "--bind"]

    def feed(self, messages):
        for message in messages:
            self._pusher.send_multipart([message.key, message.value])


class RepSource(Writer):
    """A new bridge is sent again what has no `OK`."""

    name = "rep"
    title = "bridge from `rep:`"
    promise = Promise.AT_LEAST_ONCE

    def set_up(self):
        self._address = tcp()
        self._unanswered = {}
        self._dealer = open_socket(self, zmq.DEALER)

    def command(self):
        return [*BRIDGE, f"rep:{self._address}", f"topic:{self.name}", "--bind"]

    def start(self):
        super().start()
        self._take_answers()
        self._dealer.close()
        self._dealer = open_socket(self, zmq.DEALER)
        self._dealer.connect(self._address)
        self._send(self._unanswered.values())

    def feed(self, messages):
        self._unanswered |= {message.number: message for message in messages}
        if self.is_running:
            self._send(messages)

    def _send(self, messages):
        for message in messages:
            self._dealer.send_multipart([b"%d" % message.number, b"", message.key, message.value])

    def _take_answers(self):
        while self._dealer.poll(0):
            number, _, answer = self._dealer.recv_multipart()
            if answer == b"OK":
                del self._unanswered[int(number)]

    def is_settled(self):
        self._take_answers()
        return not self._unanswered


class MqttSource(Writer):
    name = "mqtt-in"
    title = "bridge from MQTT"
    promise = Promise.AT_LEAST_ONCE

    def rights(self):
        return super().rights() | {"read": self.name}

    def command(self):
        return [*BRIDGE, f"{self.plant.mosquitto.url}/in/#", f"topic:{self.name}"]

    def let_days_pass(self, days):
        """Ends the session if the broker would have: a client that connects with a clean session does that."""
        if days * 86_400 > SESSION_EXPIRY_S:
            name = re.findall(r" as (zbroker\w+)", (self.plant.folder / "mosquitto.log").read_text())[-1]
            paho.mqtt.publish.single(
                "elsewhere", port=self.plant.mosquitto.port, hostname="127.0.0.1", client_id=name, qos=1
            )

    def feed(self, messages):
        self.plant.mosquitto.publish("in/oven", [message.value for message in messages])


# Out of topics ---

COUNTS_DELETED = Outcome(
    "The bridge reports which records retention has deleted, and continues with the remaining records.",
    lost=(Round.EARLY,),
    says=r"were deleted before the bridge read them \(4 records\)",
)
IS_AHEAD = Outcome(
    "The destination keeps the records that the source topic has lost. The bridge continues with the new records, "
    "and neither skips nor repeats a record.",
    says="records that .* has got, from offset",
)


class Sink(Reader):
    """A bridge out of its topic, in a group."""

    def sink(self):
        """Returns the sink and its options."""
        raise NotImplementedError

    def command(self):
        return [*BRIDGE, f"topic:{self.name}", *self.sink(), "--group", self.name]


class SocketSink(Sink):
    """The bridge binds, and a thread receives with a socket of the kind `peer`."""

    peer: ClassVar[int]

    def set_up(self):
        self._address = tcp()
        self._numbers = []
        socket = open_socket(self, self.peer)
        if self.peer == zmq.SUB:
            socket.subscribe(b"")
        socket.connect(self._address)
        stopping = threading.Event()
        thread = threading.Thread(target=self._receive, args=(socket, stopping))
        thread.start()
        self.plant.callback(thread.join)
        self.plant.callback(stopping.set)

    def _receive(self, socket, stopping):
        while not stopping.is_set():
            if socket.poll(100):
                self._numbers.append(number_in(socket.recv_multipart()[-1]))
                if self.peer == zmq.REP:
                    socket.send(b"")

    def sink(self):
        return [f"{self.name}:{self._address}", "--bind", "--from", "earliest"]

    def results(self):
        return list(self._numbers)


class PubSink(SocketSink):
    name = "pub"
    title = "bridge to `pub:`"
    promise = Promise.NONE
    peer = zmq.SUB


class PushSink(SocketSink):
    name = "push"
    title = "bridge to `push:`"
    promise = Promise.NONE
    peer = zmq.PULL


class ReqSink(SocketSink):
    name = "req"
    title = "bridge to `req:`"
    promise = Promise.AT_LEAST_ONCE
    peer = zmq.REP


class MqttSink(Sink):
    name = "mqtt-out"
    title = "bridge to MQTT"
    promise = Promise.AT_LEAST_ONCE

    def set_up(self):
        self._received = self.plant.mosquitto.subscribe("out/#")

    def sink(self):
        return [f"{self.plant.mosquitto.url}/out/{{key}}", "--from", "earliest"]

    def results(self):
        return [number_in(payload) for _, payload in list(self._received)]


ASKS_WHERE_TO_GO_ON = Outcome(
    "The bridge's stored offset now refers to a different record. Restart the bridge with "
    "`--on-diverged newer` to continue at the first new record.",
    says="--on-diverged",
    remedy=lambda part: part.options.extend(["--on-diverged", "newer"]),
)


class SqlSink(Sink):
    name = "sql"
    title = "bridge to SQL"
    promise = Promise.EXACTLY_ONCE
    keeps_order = False
    outcomes: ClassVar = {
        Event.AWAY_60_DAYS: COUNTS_DELETED,
        Event.RESTORE: IS_AHEAD,
        Event.SITE_IMAGE: ASKS_WHERE_TO_GO_ON,
        Event.ALL_IMAGES: ASKS_WHERE_TO_GO_ON,
    }

    def set_up(self):
        self.options = []

    def sink(self):
        return [f"sql:{self.plant.database}", "--table", "numbers", *self.options]

    def results(self):
        if not row_count(self.plant.database, "numbers"):
            return []
        return [int(number) for (number,) in query(self.plant.database, "select n from numbers")]


class ParquetSink(Sink):
    name = "parquet"
    title = "bridge to Parquet"
    promise = Promise.EXACTLY_ONCE
    outcomes: ClassVar = {
        Event.AWAY_60_DAYS: COUNTS_DELETED,
        Event.RESTORE: IS_AHEAD,
        Event.SITE_IMAGE: IS_AHEAD,
        Event.ALL_IMAGES: IS_AHEAD,
    }

    def sink(self):
        return [f"parquet:{self.folder / 'archive'}", "--every", "1s"]

    def results(self):
        return [int(number) for number in archived(self.folder / "archive" / self.name)]


class Copy(Sink):
    """To a cluster of one node, which no event touches."""

    name = "copy"
    title = "bridge to another cluster"
    promise = Promise.EXACTLY_ONCE
    outcomes: ClassVar = {
        Event.AWAY_60_DAYS: COUNTS_DELETED,
        Event.RESTORE: IS_AHEAD,
        Event.SITE_IMAGE: IS_AHEAD,
        Event.ALL_IMAGES: IS_AHEAD,
        Event.MORE_PARTITIONS: Outcome(
            "The bridge prints the command that adds the missing partitions to the destination topic.",
            says="has 4 partitions, and its sink",
            remedy=lambda part: part.plant.zbroker(*part.advice(), at=part.plant.centre),
        ),
    }

    def set_up(self):
        self._centre = self.plant.centre
        self._centre_key = self.folder / "centre.key"
        with Admin(self._centre.servers, PATIENCE, key=self._centre.key) as admin:
            admin.add_user("site", self._centre_key, read="site", write="site", manage="site")

    def sink(self):
        return ["topic:site", "--to-key", self._centre_key]

    def results(self):
        with Admin(self._centre.servers, PATIENCE, key=self._centre.key) as admin:
            if not admin.topics():
                return []
        return [number_in(record.value) for record in stored(self._centre.servers, "site", key=self._centre.key)]
