"""Why each record that a topic's schema has refused does not fit.

A node explains only the first misfit of a batch, and a batch has the records of many requests. So the other misfits are
checked again here: a device must not be told about another device's value in place of its own.
"""

from __future__ import annotations

import contextlib
from time import monotonic

from zbroker.errors import InvalidRecord, InvalidSchema, ZBrokerError
from zbroker.gateways.reading.reading import aside
from zbroker.gateways.web.login import Login
from zbroker.protocol.messages import Topic
from zbroker.protocol.violation import Violation
from zbroker.shared.schemas.checker import checker_of

TIME_SLICE_S = 0.02
"""Seconds of checking before other requests get the thread."""
UNEXPLAINED = Violation("", "the cause is not known, since the schema may have changed; send the record again")


def is_unexplained(outcome: object) -> bool:
    """Returns whether a write's outcome is a refusal by the schema that lacks field and cause."""
    if not isinstance(outcome, InvalidRecord) or outcome.outcome_unknown:
        return False
    return outcome.details.get("reason") == "schema" and "cause" not in outcome.details


async def explain(login: Login, name: str, values: list[bytes]) -> list[InvalidRecord]:
    """Returns an error with field and cause for each value that a topic has refused."""
    with contextlib.suppress(ZBrokerError):  # the request's other records are stored, so it must get its outcomes
        await login.refresh()
    topic = login.topics.get(name)
    errors: list[InvalidRecord] = []

    def check_some() -> None:
        deadline = monotonic() + TIME_SLICE_S
        while len(errors) < len(values) and monotonic() < deadline:
            violation = _violation_of(topic, values[len(errors)])
            sentence = f"the record does not fit the schema of topic {name!r}: {violation}"
            errors.append(InvalidRecord(sentence, reason="schema", field=violation.field, cause=violation.cause))

    while len(errors) < len(values):
        await aside(check_some)
    return errors


def _violation_of(topic: Topic | None, value: bytes) -> Violation:
    if topic is None or topic.schema is None:
        return UNEXPLAINED
    try:
        return checker_of(topic.schema).explain(value) or UNEXPLAINED
    except InvalidSchema as error:  # the node has another version of the library
        return Violation("", f"zbroker web cannot read the schema to find the cause: {error}")
