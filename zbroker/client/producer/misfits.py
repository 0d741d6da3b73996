"""Decides which records of a batch a topic's schema has refused, and words their errors.

A *misfit* here is a record whose value does not fit the schema. The leader refuses the whole batch, and lists the
misfits' indexes in its error. An ordinary producer fails only these records, and sends the others again. A
transactional or gapless producer does not continue.
"""

from __future__ import annotations

from zbroker.errors import InvalidRecord, ZBrokerError
from zbroker.protocol.violation import Violation


def misfit_errors(topic: str, refusal: ZBrokerError, count: int) -> dict[int, ZBrokerError]:
    """Returns the errors of the misfits in a batch of `count` records, by ascending index.

    A node explains only the first misfit, so the others share one error. A refusal that names none is for all records.
    """
    field = refusal.details.get("field", "")
    cause = refusal.details.get("cause", "")
    why = Violation(field, cause)
    sentence = f"the record does not fit the schema of topic {topic!r}"
    first_error = InvalidRecord(f"{sentence}: {why}", reason="schema", field=field, cause=cause)
    later_error = InvalidRecord(f"{sentence}, like an earlier record of its batch ({why})", reason="schema")
    named = set(refusal.details.get("indexes", ()))
    indexes = sorted(named.intersection(range(count))) or range(count)
    return {index: first_error if index == indexes[0] else later_error for index in indexes}
