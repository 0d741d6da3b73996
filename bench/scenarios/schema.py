"""Schemas: records a second for JSON readings of five fields, into a topic with a schema and into one without.

One producer, `acks=all`, `fsync never`. The first record does not fit, which shows that the schema is in force.
"""

from __future__ import annotations

from functools import partial

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import RATE, produce
from bench.peers.base import Client, Deployment
from zbroker import Admin

SCHEMA = {
    "type": "object",
    "properties": {
        "sensor": {"type": "string"},
        "time": {"type": "integer"},
        "celsius": {"type": "number", "minimum": -273},
        "humidity": {"type": "number"},
        "ok": {"type": "boolean"},
    },
    "required": ["sensor", "time", "celsius", "humidity", "ok"],
}


def measure(environment: Environment, client: Client, *, has_schema: bool) -> Figures:
    """Sends for the plan's time, and compares the count with the topic's end."""
    with environment.topic() as topic, Admin(environment.servers.servers) as admin:
        if has_schema:
            admin.set_schema(topic, SCHEMA)
        sent = produce(environment, client, topic, size=100, action="produce_readings")
        stored = admin.offsets(topic)[0]
        misfits = 0 if has_schema else 1
        assert stored == sum(sent.counts) + misfits, f"{stored} records are stored, of {sent.counts}"
    return {RATE: sent.rate}


def cases(plan: Plan) -> list[Case]:
    """With a schema and without."""
    skipped = dict.fromkeys(("kafka", "limit", "nats", "rabbitmq", "redis"), "only zbroker checks values")
    return [
        Case(
            "schema",
            name,
            Deployment(1, "never"),
            "produce_readings",
            partial(measure, has_schema=has_schema),
            quick=has_schema,
            skipped=skipped,
        )
        for name, has_schema in (("five fields", True), ("no schema", False))
    ]
