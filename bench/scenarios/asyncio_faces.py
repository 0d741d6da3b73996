"""The asyncio faces: what `produce` and `replay` measure, through `AsyncProducer` and `AsyncConsumer`."""

from __future__ import annotations

from dataclasses import replace

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import RATE, produce, read_back, verify
from bench.peers.base import Client, Deployment
from bench.scenarios.replay import filled


def produced(environment: Environment, client: Client) -> Figures:
    """Records of 100 B."""
    with environment.topic() as topic:
        sent = produce(environment, client, topic, size=100, action="produce_async")
        verify(environment, topic, sent, size=100)
    return {RATE: sent.rate}


def consumed(environment: Environment, client: Client) -> Figures:
    """Records of 100 B."""
    topic, sent = filled(environment, 100)
    found = read_back(environment, client, topic, sent, size=100, check="ends", action="consume_async")
    return {RATE: found["records"] / (found["end"] - found["start"]) * 1e9}


def cases(plan: Plan) -> list[Case]:
    """Both ways."""
    case = Case("asyncio_faces", "produce 100 B", Deployment(1, "never"), "produce_async", produced, True)
    return [case, replace(case, name="replay 100 B", action="consume_async", measure=consumed)]
