"""Sparkplug B messages become one record for each metric, with the name and type that its birth has declared.

A record's key is its MQTT topic: spBv1.0/GROUP/KIND/EDGE_NODE, followed by /DEVICE for a device's messages.
"""

from msgspec import Struct

from zbroker import Record
from zbroker.streams import App, Out, State

BIRTHS = ("NBIRTH", "DBIRTH")
DATA = ("NDATA", "DDATA")
SIGNED_BITS = {1: 8, 2: 16, 3: 32, 4: 64}
"""The widths of Sparkplug's signed integer types, by the type's number."""


class Metric(Struct):
    name: str | None = None
    alias: int | None = None
    time_ms: int | None = None
    type: int = 0
    is_null: bool = False
    short_integer: int | None = None
    long_integer: int | None = None
    short_float: float | None = None
    long_float: float | None = None
    flag: bool | None = None
    text: str | None = None


class Payload(Struct):
    metrics: list[Metric]
    time_ms: int | None = None


class Message(Struct):
    kind: str
    edge_node: str
    sender: str
    """The edge node, or one of its devices."""
    time_ms: int
    metrics: list[Metric]


class Birth(Struct):
    names: dict[int, str]
    """By alias."""
    types: dict[str, int]
    """By name."""


def to_message(record: Record) -> Message:
    _, group, kind, node, *device = record.key.decode().split("/")
    time_ms = record.value.time_ms or record.timestamp
    return Message(kind, f"{group}/{node}", "/".join([group, node, *device]), time_ms, record.value.metrics)


def value_of(metric: Metric, type_number: int) -> int | float | bool | str | None:
    """Returns a metric's value, or None if it is null or of a type that sparkplug.proto leaves out."""
    fields = metric.short_integer, metric.long_integer, metric.short_float, metric.long_float, metric.flag, metric.text
    value = next((field for field in fields if field is not None), None)
    if isinstance(value, int) and type_number in SIGNED_BITS:
        half = 1 << (SIGNED_BITS[type_number] - 1)
        return (value + half) % (2 * half) - half
    return None if metric.is_null else value


app = App("sparkplug", on_error="sparkplug-rejected")
messages = app.stream("sparkplug", Payload).map(to_message).filter(lambda message: message.kind in BIRTHS + DATA)


@app.each(messages, key="edge_node", to="metrics")
def name_metrics(message: Message, births: State[dict[str, Birth]]):
    if message.kind in BIRTHS:
        # An edge node's birth ends the aliases of its devices too.
        others = {} if message.kind == "NBIRTH" else births.value or {}
        names = {metric.alias: metric.name for metric in message.metrics if metric.alias is not None}
        types = {metric.name: metric.type for metric in message.metrics}
        births.value = others | {message.sender: Birth(names, types)}
    birth = (births.value or {}).get(message.sender, Birth({}, {}))
    for metric in message.metrics:
        name = metric.name or birth.names.get(metric.alias)
        if name not in birth.types:
            raise LookupError(f"no birth of {message.sender} has declared the metric {metric.name or metric.alias}")
        value = value_of(metric, birth.types[name])
        if value is not None or metric.is_null:
            yield Out({"metric": name, "value": value, "time_ms": metric.time_ms or message.time_ms}, message.sender)


if __name__ == "__main__":
    app.run()
