"""Sends a scenario's requests to one broker, and keeps the answers in a form in which two brokers' can be compared."""

from __future__ import annotations

import random
from types import SimpleNamespace

from gateways.kafka.kafka_clients import KEYS, RawClient, batches_in, create
from support.patience import PATIENCE

from zbroker.gateways.kafka.apis.table import APIS
from zbroker.testing.nodes import wait_for

ROUNDS = max(api.max_version - api.min_version + 1 for api in APIS.values())
CHOSEN = {"topic_id", "member_id", "leader", "producer_id", "cluster_id", "port"}
"""Fields whose values a broker chooses. Each stands as the step in which it has first appeared."""
SENTENCES = {"error_message", "acknowledge_error_message", "batch_index_error_message"}
KEY_FIELDS = (
    "name", "topic", "topic_name", "resource_name", "group_id", "key", "partition_index", "index", "api_key",
    "group_instance_id", "member_id", "topic_id",
)  # fmt: skip
"""A list of structs with one of these has no order."""


class Recorder:
    """One round of one scenario. The round decides the versions, and seeds the dice.

    Attributes:
        name: for the scenario's topics and groups.
        answers: by API, step and version: each value by its path.
    """

    def __init__(self, address, name, number):
        self.name, self.dice, self.answers = name, random.Random(number), {}
        self._address, self._round = address, number
        self._clients, self._waiting, self._chosen = {}, {}, {}
        self._barriers, self._step = 0, ""

    def close(self):
        for client in self._clients.values():
            client.close()

    def client(self, on="main"):
        if on not in self._clients:
            self._clients[on] = RawClient(self._address)
        return self._clients[on]

    def version(self, api, least=0):
        """This round's version, of those from `least` on."""
        offered = APIS[KEYS[api]]
        versions = range(max(least, offered.min_version), offered.max_version + 1)
        return versions[self._round % len(versions)]

    def send(self, api, step, /, *, on="main", least=0, **fields):
        self._waiting[on] = api, step, self.version(api, least)
        self.client(on).send(api, self.version(api, least), **fields)

    def receive(self, on="main", shown=lambda reply: reply):
        """The reply, or None if the connection was closed. What `shown` makes of it is recorded."""
        key = self._waiting.pop(on)
        self._step = key[1]
        assert key not in self.answers, "a step has a name of its own"
        try:
            reply = self.client(on).receive()
        except EOFError:
            self._clients.pop(on).close()
            self.answers[key] = {"connection": "closed"}
            return None
        self.answers[key] = dict(self._flat("", shown(reply)))
        return reply

    def ask(self, api, step, /, *, on="main", shown=lambda reply: reply, **fields):
        self.send(api, step, on=on, **fields)
        return self.receive(on, shown)

    def create(self, suffix="", partitions=1, **configs):
        """A topic that takes records. Underscores in `configs` stand for dots."""
        name, client = self.name + suffix, self.client("setup")
        create(client, name, {config.replace("_", "."): value for config, value in configs.items()}, partitions)
        asked = [{"name": name, "partitions": [{"partition_index": at, "timestamp": -1} for at in range(partitions)]}]

        def is_led():
            return not any(each.error_code for each in client.ask("ListOffsets", topics=asked).topics[0].partitions)

        wait_for(is_led, PATIENCE)
        return name

    def settle(self):
        """Kafka's broker applies a change after its controller has answered, but in order."""
        self._barriers += 1
        name = self.create(f"-barrier{self._barriers}")
        self.client("setup").ask("DeleteTopics", 5, topic_names=[name], timeout_ms=30_000)

    def _plain(self, field, value):
        if field in CHOSEN and (len(value) > 20 if isinstance(value, str) else value not in (None, -1)):
            return self._chosen.setdefault(value, f"<{self._step}>")
        if field == "log_append_time_ms" and value != -1:
            return "a time"
        return value.replace(self.name, "NAME")[:40] if isinstance(value, str) else value

    def _flat(self, path, value):
        field = path.rpartition(".")[2]
        if field in SENTENCES:
            return
        if isinstance(value, SimpleNamespace):
            for name, inner in vars(value).items():
                yield from self._flat(f"{path}.{name}".lstrip("."), inner)
        elif field == "records":
            yield path, [_record(each, record) for each in batches_in(value or b"") for record in each]
        elif isinstance(value, list | tuple) and value and isinstance(value[0], SimpleNamespace):
            for at, inner in enumerate(value):
                named = (name for name in KEY_FIELDS if getattr(inner, name, None) is not None)
                key = next((self._plain(name, getattr(inner, name)) for name in named), at)
                yield f"{path}({key})", "present"
                yield from self._flat(f"{path}({key})", inner)
        elif isinstance(value, list | tuple):
            if value:
                yield path, sorted(self._plain("", each) for each in value)
        else:
            yield path, self._plain(field, value)


def _record(batch, record):
    timestamp = "appended" if batch.timestamp_type else record.timestamp
    return record.offset, timestamp, record.key, record.value, record.headers
