"""Provides what Kafka's requests that change topics have in common: a result for each element, and dry runs.

CreateTopics, DeleteTopics, AlterConfigs and the like name many topics at once, and each of these *elements* succeeds or
fails by itself. After the changes, the gateway fetches the metadata again, so that the client's next request sees them.
With `validate_only`, a change is only checked.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Any

from zbroker.client.admin.operations import CREATED_TOGETHER
from zbroker.errors import ZBrokerError
from zbroker.gateways.kafka.errors import REFUSALS, Code, KafkaError, failure
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol.messages import AlterTopic, CreateTopic, DeleteTopic, ValidateTopic

CHANGE_TIMEOUT = 25.0


async def result(step: Awaitable[Fields | None], temporary: Code = Code.REQUEST_TIMED_OUT, /, **names: Any) -> Fields:
    """The response for one element of a request."""
    try:
        return names | (await step or {})
    except REFUSALS as error:
        return names | failure(error, temporary)
    finally:
        await asyncio.sleep(0)  # a request may have thousands of elements


async def change_each(
    session: Session,
    elements: Sequence[Message],
    names_of: Callable[[Message], Fields],
    step: Callable[[Message], Awaitable[Fields | None]],
) -> list[Fields]:
    """Makes the changes of a request so that the client's next request sees them. Two of one topic are refused."""
    keys: list[Hashable] = [tuple(names_of(element).values()) async for element in paced(elements)]
    counts, different = Counter(keys), list(dict(zip(keys, elements, strict=True)).items())

    async def once(key: Hashable, element: Message) -> Fields:
        if counts[key] > 1:
            return names_of(element) | failure(KafkaError(Code.INVALID_REQUEST, "the request names it more than once"))
        return await result(step(element), **names_of(element))

    tasks = []
    for at in range(0, len(different), CREATED_TOGETHER):  # they share the controller's writes
        async with asyncio.TaskGroup() as wave:
            for key, element in different[at : at + CREATED_TOGETHER]:
                tasks.append(wave.create_task(once(key, element)))
                await asyncio.sleep(0)
    await refresh(session)
    return [task.result() for task in tasks]


async def refresh(session: Session) -> None:
    """Gets new metadata if it can. The last ones are better than none."""
    with contextlib.suppress(ZBrokerError):
        await session.client.refresh()


async def send(session: Session, message: CreateTopic | AlterTopic | DeleteTopic) -> Any:
    """The reply to a change."""
    message.request_id = secrets.token_hex(16)
    return await session.client.ask(message, timeout=CHANGE_TIMEOUT)


async def validate(session: Session, message: CreateTopic | AlterTopic) -> None:
    """Raises what `send` would."""
    if message.settings or isinstance(message, CreateTopic):
        dry = ValidateTopic(name=message.name, settings=message.settings, alter=isinstance(message, AlterTopic))
        await session.client.ask(dry)
    else:
        await session.client.check_manage_right(message.name)


async def alter(session: Session, message: AlterTopic, validate_only: bool) -> None:
    """Changes a topic, or finds out whether it could."""
    if validate_only or not (message.settings or message.kafka_configs):
        await validate(session, message)
    else:
        await send(session, message)
