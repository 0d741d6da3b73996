"""The jobs of other people's clients at zbroker's servers. Each function measures once, and checks the answer."""

from __future__ import annotations

import contextlib
import http.client
import json
import time
from types import SimpleNamespace
from typing import Any

import confluent_kafka
from paho.mqtt.client import Client

from bench.mqtt.servers import SYSTEMS
from bench.peers.base import Deployment, Unsupported
from bench.peers.load.usual_mqtt import connect, serve_until
from bench.sql.port import Port
from bench.wide import clients
from bench.wide.floors import batches, request_socket
from bench.wide.site import Site, check_readings, readings
from bench.years.cases import COUNTS, check_count
from bench.years.site import PATIENCE_S
from bench.years.workload import KEYS, VALUES
from zbroker.operations.console.app import PROOF_HEADER
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.web import WebProcess


def _sql(site: Site, sql: str) -> list[tuple[Any, ...]]:
    """Measures a statement that the port has answered before, and returns its rows."""
    connection = site.once("sql", lambda: site.enter_context(site.server(Port).connect()))
    site.once(sql, lambda: connection.execute(sql.encode()))
    with site.measured():
        return connection.execute(sql.encode()).fetchall()


def sql_counts(site: Site, count: int) -> None:
    check_count(sum(row[1] for row in _sql(site, COUNTS.format(site.history(count)))), count)


def sql_newest(site: Site, count: int) -> None:
    check_count(len(_sql(site, f"select * from {site.history(count)} order by _timestamp desc limit 5")), 5)


def sql_rows(site: Site, count: int) -> None:
    sql = f"select _key, _timestamp, celsius, state, air.humidity from {site.history(count)}"
    check_count(len(_sql(site, sql)), count)


def _http(site: Site, kind: Any = WebProcess) -> contextlib.closing[http.client.HTTPConnection]:
    return contextlib.closing(http.client.HTTPConnection("127.0.0.1", site.server(kind).port, timeout=PATIENCE_S))


def _ask(connection: http.client.HTTPConnection, path: str, body: bytes | None = None) -> bytes:
    connection.request("POST" if body else "GET", path, body)
    return connection.getresponse().read()


def lone_post(site: Site, count: int) -> None:
    path = f"/topics/{clients.growing_history(site, count)}?key={KEYS[0].decode()}"
    with _http(site) as web:
        first = _ask(web, path, VALUES[0])
        with site.measured(site.calls):
            for _ in range(site.calls):
                last = _ask(web, path, VALUES[0])
    check_count(json.loads(last)["offset"] - json.loads(first)["offset"], site.calls)


def post(site: Site, count: int) -> None:
    topic = site.new_topic()
    bodies = [b"[%s]" % b",".join(b'{"key":"%s","value":%s}' % one for one in batch) for batch in batches(count)]
    with _http(site) as web, site.measured():
        for body in bodies:
            _ask(web, f"/topics/{topic}/records", body)
    site.check_stored(topic, count)


def pages(site: Site, count: int) -> None:
    topic, page, found = site.history(count), {"next": "earliest", "more": True}, 0
    with _http(site) as web, site.measured():
        while page["more"]:
            page = json.loads(_ask(web, f"/topics/{topic}/records?from={page['next']}&limit=1000"))
            found += len(page["records"])
    check_count(found, count)


def events(site: Site, count: int) -> None:
    path = f"/events?topic={site.history(count)}&from=earliest&until=latest"
    with _http(site) as web, site.measured():
        text = _ask(web, path)
    check_count(text.count(b'"offset":'), count)


def http_table_get(site: Site, count: int) -> None:
    path = f"/tables/{clients.table_topic(site, count)}/0"
    with _http(site) as web:
        _ask(web, path)
        with site.measured(site.calls):
            answers = [_ask(web, path) for _ in range(site.calls)]
    check_count(sum("celsius" in json.loads(answer)["value"] for answer in answers), site.calls)


def _console(site: Site, count: int, parameters: str, event: str) -> dict[str, Any]:
    """Measures a topic's page until an event says that it is done, and returns that event."""

    def sign_in() -> dict[str, str]:
        console = site.server(ConsoleProcess)
        headers = {"origin": console.url, "content-type": "application/json", PROOF_HEADER: ""}
        browser.request("POST", "/api/sign-in", json.dumps({"token": console.link().rpartition("=")[2]}), headers)
        answer = browser.getresponse()
        return {"cookie": answer.headers["set-cookie"].partition(";")[0], PROOF_HEADER: json.load(answer)["proof"]}

    topic = site.history(count)
    with _http(site, ConsoleProcess) as browser:
        headers = site.once("visit", sign_in)
        with site.measured():
            browser.request("GET", f"/api/stream?page=topic&name={topic}&{parameters}", headers=headers)
            stream = browser.getresponse()
            deadline = time.monotonic() + PATIENCE_S
            while (line := stream.readline()) and time.monotonic() < deadline:
                if line == f"event: {event}\n".encode() and (data := json.loads(stream.readline()[5:]))["done"]:
                    return data
    raise TimeoutError(f"the console has not finished its {event}")


def console_records(site: Site, count: int) -> None:
    newest = _console(site, count, "records=true", "page")["rows"][0]
    check_count(int(newest["timestamp"]), readings(count)[-1][0])


def console_plot(site: Site, count: int) -> None:
    check_count(_console(site, count, "plot=true&field=celsius&period=all", "plot")["counts"]["plotted"], count)


def _plain(site: Site, *frames: bytes) -> list[bytes]:
    socket = site.once("plain", lambda: request_socket(site, site.node.plain))
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        socket.send_multipart(frames)
        status, *rest = socket.recv_multipart()
        if status == b"ok":
            return rest
        if status != b"again":
            break
    raise ConnectionError(f"the plain port has answered {status!r}: {rest}")


def plain_produce(site: Site, count: int) -> None:
    topic = site.new_topic()
    ticket = _plain(site, b"ticket", topic.encode())[0]
    with site.measured():
        for batch in batches(count):
            ticket = _plain(site, b"produce", ticket, *(frame for record in batch for frame in record))[0]
    site.check_stored(topic, count)


def plain_fetch(site: Site, count: int) -> None:
    cursor, values = _plain(site, b"consume", site.history(count).encode(), b"from=earliest", b"max=1000")[0], []
    with site.measured():
        while len(values) < count:
            cursor, *frames = _plain(site, b"fetch", cursor)
            values += frames[2::3]
    check_readings(b"".join(values), count)


def plain_range(site: Site, count: int) -> None:
    options, values = (b"from=%d" % readings(count)[0][0], b"until=latest", b"max=1000"), []
    topic = site.history(count).encode()
    with site.measured():
        cursor = _plain(site, b"consume", topic, *options)[0]
        while cursor:
            cursor, *frames = _plain(site, b"fetch", cursor)
            values += frames[2::3]
    check_readings(b"".join(values), count)


def plain_get(site: Site, count: int) -> None:
    request = b"get", clients.table_topic(site, count).encode(), b"0"
    _plain(site, *request)
    with site.measured(site.calls):
        values = [_plain(site, *request)[1] for _ in range(site.calls)]
    check_readings(b"".join(values), site.calls)


def plain_put(site: Site, count: int) -> None:
    table = clients.table_topic(site, count).encode()
    ticket, revision = _plain(site, b"ticket", table)[0], _plain(site, b"get", table, b"0")[0]
    with site.measured(site.calls):
        for _ in range(site.calls):
            ticket, revision = _plain(site, b"put", ticket, b"0", revision, VALUES[0])


def plain_lock(site: Site, count: int, *, only_holds: bool = False) -> None:
    ticket, numbers = _plain(site, b"ticket", clients.table_topic(site, count).encode())[0], set()
    ticket, lock, _ = _plain(site, b"lock", ticket, b"door")
    if only_holds:
        with site.measured(site.calls):
            for _ in range(site.calls):
                (lock,) = _plain(site, b"hold", lock)
    else:
        with site.measured(site.calls):
            for _ in range(site.calls):
                _plain(site, b"leave", lock)
                ticket, lock, number = _plain(site, b"lock", ticket, b"door")
                numbers.add(number)
        check_count(len(numbers), site.calls)
    _plain(site, b"leave", lock)


def plain_work(site: Site, count: int, *, verb: bytes = b"") -> None:
    """Works until a queue is empty. With a `verb`, it sends that request once for each job."""
    topic, values = site.new_history(count), []
    site.admin.declare_queue(topic, topic, attempts=1)  # so that `retry` ends a job too
    with site.measured():
        cursor = _plain(site, b"consume", topic.encode(), b"queue=" + topic.encode(), b"until=empty")[0]
        while cursor:
            cursor, *job = _plain(site, b"fetch", cursor)
            values += job[2:]
            if job and verb:
                (cursor,) = _plain(site, verb, cursor)
    check_readings(b"".join(values), count)


def kafka_produce(site: Site, count: int) -> None:
    topic, records = site.new_topic(), readings(count)
    producer = confluent_kafka.Producer({"bootstrap.servers": site.node.kafka, "log_level": 0})
    producer.list_topics(topic, PATIENCE_S)
    with site.measured():
        for _, key, value, _ in records:
            while len(producer) >= 50_000:  # half of what its queue takes
                producer.poll(0.01)
            producer.produce(topic, value, key)
        producer.flush(PATIENCE_S)
    site.check_stored(topic, count)


def kafka_consume(site: Site, count: int) -> None:
    topic, values = site.history(count), []
    settings = {"bootstrap.servers": site.node.kafka, "group.id": site.new_name(), "log_level": 0}
    with contextlib.closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.list_topics(topic, PATIENCE_S)
        with site.measured():
            consumer.assign([confluent_kafka.TopicPartition(topic, one, 0) for one in range(site.setup.partitions)])
            while len(values) < count and (some := consumer.consume(min(1000, count - len(values)), PATIENCE_S)):
                values += [message.value() for message in some]
    check_readings(b"".join(values), count)


class Mqtt(contextlib.ExitStack):
    """Clients of paho-mqtt at zbroker or at Mosquitto. `received` has the payloads that all of them got."""

    def __init__(self, site: Site, at_mosquitto: bool) -> None:
        super().__init__()
        self.received: list[bytes] = []
        self.topic = site.new_name()
        if not at_mosquitto:
            self._address, self.pids = site.once("mqtt", site.node.start_mqtt).mqtt, site.pids
        elif reason := (peer := SYSTEMS["mosquitto"]).why_not():
            raise Unsupported(reason)
        else:
            server = site.once(peer, lambda: site.enter_context(peer.start(site.folder, Deployment(1, "never"))))
            self._address, self.pids = server.mqtt[0], server.pids

    def client(self, *filters: str) -> Client:
        """Returns a new client, whose subscriptions were granted."""
        client, grants = connect(SimpleNamespace(servers=self._address)), []
        self.callback(client.disconnect)
        client.on_subscribe = lambda *grant: grants.append(grant)
        client.on_message = lambda _client, _data, message: self.received.append(message.payload)
        for one in filters:
            client.subscribe(one, qos=1)
        serve_until(client, lambda: len(grants) == len(filters))
        return client

    def publish(self, client: Client, count: int, *, retain: bool = False) -> None:
        """Publishes readings with QoS 1, each to its own topic, and waits for their acknowledgements."""
        for first in range(0, count, 20):  # as many as paho has in flight
            numbers = range(count)[first : first + 20]
            sent = [client.publish(f"{self.topic}/{number}", VALUES[0], 1, retain) for number in numbers]
            serve_until(client, sent[-1].is_published)

    def receive(self, client: Client, count: int) -> None:
        """Serves a client until `received` has so many payloads."""
        serve_until(client, lambda: len(self.received) >= count)


def mqtt_fan_out(site: Site, subscribers: int, *, at_mosquitto: bool = False) -> None:
    with Mqtt(site, at_mosquitto) as mqtt:
        device, displays = mqtt.client(), [mqtt.client(f"{mqtt.topic}/#") for _ in range(subscribers)]
        with site.measured(site.calls, mqtt.pids):
            for _ in range(site.calls):
                mqtt.publish(device, 1)
                for display in displays:
                    mqtt.receive(display, len(mqtt.received) + 1)
    check_readings(b"".join(mqtt.received), subscribers * site.calls)


def mqtt_publish(site: Site, count: int, *, at_mosquitto: bool = False) -> None:
    with Mqtt(site, at_mosquitto) as mqtt:
        device, before = mqtt.client(), sum(site.admin.offsets("mqtt").values())
        with site.measured(servers=mqtt.pids):
            mqtt.publish(device, count)
    check_count(sum(site.admin.offsets("mqtt").values()) - before, 0 if at_mosquitto else count)


def mqtt_retained(site: Site, count: int, *, at_mosquitto: bool = False) -> None:
    with Mqtt(site, at_mosquitto) as mqtt:
        mqtt.publish(mqtt.client(), count, retain=True)
        with site.measured(servers=mqtt.pids):
            mqtt.receive(mqtt.client(f"{mqtt.topic}/#"), count)
    check_readings(b"".join(mqtt.received), count)
