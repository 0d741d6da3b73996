"""Clients of `zbroker web` for tests."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import socket
from typing import Any, NamedTuple
from urllib.parse import urlencode

from operations.console.visitors import Answer
from support.patience import PATIENCE

from zbroker.shared.security.keys import read_key


def basic(key_file, user=None):
    """Returns the `Authorization` header for a key file."""
    key = read_key(key_file)
    token = f"{user or key.user}:{key.pair._fields()['secret']}"
    return f"Basic {base64.b64encode(token.encode()).decode()}"


class Event(NamedTuple):
    name: str
    data: Any
    id: str


def parse_events(lines, last_id=""):
    """Yields events as a browser would. One with only an id has the name `id`."""
    fields = {}
    for line in lines:
        if line != b"\n":
            name, _, value = line.decode().removesuffix("\n").partition(": ")
            fields[name] = value
            continue
        last_id = fields.get("id", last_id)
        if "data" in fields:
            yield Event(fields.get("event", "message"), json.loads(fields["data"]), last_id)
        elif "id" in fields:
            yield Event("id", None, last_id)
        fields = {}


class Stream:
    def __init__(self, response):
        assert response.status == 200, response.read()
        self.events = parse_events(response)
        self.first = next(self.events)

    def next(self):
        return next(event for event in self.events if event.name != "id")

    def values(self, count):
        """Returns the values of the next events, which must be records."""
        events = [self.next() for _ in range(count)]
        assert {event.name for event in events} == {"message"}, events
        self.last_id = events[-1].id
        return [event.data["value"] for event in events]


class Caller:
    """Sends requests, with a connection for each."""

    def __init__(self, port, authorization=None, tls=None):
        self.port = port
        self.headers = {"Authorization": authorization} if authorization else {}
        self._tls = tls

    @contextlib.contextmanager
    def _open(self, method, path, body, headers, query):
        if self._tls:
            connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=PATIENCE, context=self._tls)
        else:
            connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE)
        if query:
            path += "?" + urlencode({name.rstrip("_"): value for name, value in query.items()}, doseq=True)
        with contextlib.closing(connection):
            connection.request(method, path, body, self.headers | (headers or {}))
            with connection.getresponse() as response:
                yield response

    def ask(self, method, path, body=None, headers=None, **query):
        with self._open(method, path, body, headers, query) as response:
            return Answer(response.status, response.headers, response.read())

    def get(self, path, headers=None, **query):
        return self.ask("GET", path, None, headers, **query)

    def post(self, topic, value, **query):
        answer = self.ask("POST", f"/topics/{topic}", value, **query)
        assert answer.status == 200, answer.body
        return answer.json

    def page(self, topic, **query):
        answer = self.get(f"/topics/{topic}/records", **query)
        assert answer.status == 200, answer.body
        return answer.json

    def values(self, topic, **query):
        return [record["value"] for record in self.page(topic, **query)["records"]]

    @contextlib.contextmanager
    def follow(self, topic, last_id=None, **query):
        headers = {"Last-Event-ID": last_id} if last_id else None
        with self._open("GET", "/events", None, headers, {"topic": topic, **query}) as response:
            yield Stream(response)

    def raw(self, request, *, finish=False):
        """Sends bytes, and returns all that comes until the server closes the connection."""
        with socket.create_connection(("127.0.0.1", self.port), PATIENCE) as connection:
            connection.sendall(request)
            if finish:
                connection.shutdown(socket.SHUT_WR)
            with connection.makefile("rb") as answer:
                return answer.read()
