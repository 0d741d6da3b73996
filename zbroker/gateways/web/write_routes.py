"""The routes that write to topics and tables.

`POST /topics/NAME` writes the body as one value, `POST /topics/NAME/records` writes many records, and `PUT` and
`DELETE` on `/tables/NAME/KEY` change one key. Credentials are checked before the body is read. The user's clients, its
*login*, are held only afterwards, so that a slow upload does not keep them open. With an `Idempotency-Key`, the write
goes through `idempotency`, which makes it safe to repeat.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial

from starlette.responses import Response

from zbroker.errors import ZBrokerError
from zbroker.formats.record_format import InputRecord
from zbroker.gateways.web import problems, writing
from zbroker.gateways.web.downloads import Downloads
from zbroker.gateways.web.idempotency import Attempt, IdempotencyKeys, digest
from zbroker.gateways.web.login import Login
from zbroker.gateways.web.request import Request, json_response
from zbroker.gateways.web.tables import Conditions, etag_of
from zbroker.gateways.web.writing import Outcome, PartitionOffset
from zbroker.protocol.messages import Topic
from zbroker.shared.topics import check_name

OUTCOME_BYTES = 40
"""Of a stored record in a response."""
TIMEOUT_MARGIN_S = 0.5
"""Lets a write that was held back for the whole timeout report that it has stored nothing."""
FIND_TOPIC_S = 1.0
"""The longest that a silent node delays the answer to a write whose outcome is known."""


class WriteRoutes:
    """The handlers of `POST`, `PUT` and `DELETE`. They ignore the query parameters in `ignored`."""

    def __init__(
        self, find_login: Callable[[Request], Awaitable[Login]], downloads: Downloads, ignored: Collection[str]
    ) -> None:
        self.keys = IdempotencyKeys()
        self._find_login = find_login
        self._downloads = downloads
        self._ignored = ignored

    async def post_value(self, topic: str, request: Request) -> Response:
        """Writes the body as one record's value."""
        await self._admit(topic, request)
        parameters = request.write_parameters(self._ignored, "key", "partition", "timestamp")
        record = InputRecord(
            key=parameters.data("key"),
            timestamp=parameters.number("timestamp"),
            partition=parameters.partition(),
            value=await request.body.read(),
        )
        login = request.use(await self._find_login(request))
        content = (record.key, record.timestamp, record.partition, record.value)
        (outcome,) = await self._write_records(request, login, topic, content, [record])
        if isinstance(outcome, ZBrokerError):
            raise outcome
        warning = writing.warning_for_body(login, topic, record.value, request.headers.get("content-type", ""))
        return json_response(writing.report(topic, outcome, warning))

    async def post_records(self, topic: str, request: Request) -> Response:
        """Writes the body's records."""
        await self._admit(topic, request)
        request.write_parameters(self._ignored)
        body = await request.body.read()
        login = request.use(await self._find_login(request))
        records = await writing.parse_records(body, await login.schema_of(topic))
        self._downloads.check_room(len(records) * OUTCOME_BYTES)
        outcomes = await self._write_records(request, login, topic, body, records)
        return _batch_response(request, topic, records, outcomes)

    async def write_key(self, name: str, key: bytes, request: Request) -> Response:
        """Sets or deletes a table's key."""
        await self._admit(name, request)
        request.write_parameters(self._ignored)
        value = await request.body.read() if request.method == "PUT" else None
        login = request.use(await self._find_login(request))
        conditions = Conditions(request.headers.get("if-match"), request.headers.get("if-none-match"))

        async def attempt(_indexes: list[int]) -> list[Outcome]:
            await login.wait_if_away()
            table = await login.table(name)
            return [PartitionOffset(0, await table.write(key, value, conditions))]

        (outcome,) = await self._write_once(request, login, name, (key, value), 1, attempt)
        if isinstance(outcome, ZBrokerError):
            raise outcome
        headers = {} if value is None else {"etag": etag_of(outcome.offset, value)}
        warning = writing.warning_for_body(login, name, value, request.headers.get("content-type", ""))
        return json_response(writing.report(name, outcome, warning), headers=headers)

    async def _admit(self, topic: str, request: Request) -> None:
        """Checks the password before the body is read. The login is not held, so slow uploads shut no user out."""
        await self._find_login(request)
        check_name(topic)

    def _write_records(
        self, request: Request, login: Login, topic: str, content: object, records: list[InputRecord | ZBrokerError]
    ) -> Awaitable[list[Outcome]]:
        def attempt(indexes: list[int]) -> Awaitable[list[Outcome]]:
            chosen = [records[index] for index in indexes]
            return writing.write(login, topic, chosen, is_keyed=request.idempotency_key is not None)

        return self._write_once(request, login, topic, content, len(records), attempt)

    def _write_once(
        self, request: Request, login: Login, topic: str, content: object, count: int, attempt: Attempt
    ) -> Awaitable[list[Outcome]]:
        if request.idempotency_key is None:
            return attempt(list(range(count)))
        write = self.keys.write_of(login.metadata.user or "", topic, request.idempotency_key, digest(content), count)
        find_topic = partial(_find_topic, login, topic)
        return write.outcomes(attempt, find_topic, request.hold, login.client.timeout + TIMEOUT_MARGIN_S)


async def _find_topic(login: Login, name: str) -> Topic | None:
    """Returns a topic as of this call. Returns None if no node answers, or the topic is missing or being restored."""
    try:
        await asyncio.wait_for(login.refresh(), FIND_TOPIC_S)
    except (TimeoutError, ZBrokerError):
        return None
    topic = login.topics.get(name)
    return None if topic is None or topic.restoring else topic


def _batch_response(
    request: Request, topic: str, records: list[InputRecord | ZBrokerError], outcomes: list[Outcome]
) -> Response:
    warnings = [record.warning if isinstance(record, InputRecord) else "" for record in records]
    answer = {"outcomes": [writing.report(topic, *pair) for pair in zip(outcomes, warnings, strict=True)]}
    errors = [outcome for outcome in outcomes if isinstance(outcome, ZBrokerError)]
    if not errors:
        return json_response(answer)
    worst = next((error for error in errors if error.outcome_unknown), errors[0])
    problem = problems.problem_of(worst)
    stored = len(outcomes) - len(errors)
    problem["detail"] = f"{stored} of {len(outcomes)} records were stored; {problem['detail']}"
    request.log_refusal(problem["status"], problem["detail"])
    is_repeatable = not stored or request.idempotency_key is not None
    headers = problems.headers_of(worst) if is_repeatable else {}
    return json_response(problem | answer, problem["status"], headers, problems.MEDIA_TYPE)
