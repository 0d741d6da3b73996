"""What the requests that change topics have in common: one result for each element, and dry runs."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Any

from zbroker.client.admin.operations import CREATED_TOGETHER
from zbroker.errors import InvalidSetting, UnknownOperation, UnsupportedVersion, ZBrokerError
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
    """The reply to a change. Until all nodes can keep `kafka_configs`, the settings change without them."""
    message.request_id = secrets.token_hex(16)
    try:
        reply = await session.client.ask(message, timeout=CHANGE_TIMEOUT)
    except (UnsupportedVersion, InvalidSetting) as error:
        is_old = isinstance(error, UnsupportedVersion) or (isinstance(message, AlterTopic) and not message.settings)
        if isinstance(message, DeleteTopic) or not (is_old and message.kafka_configs):
            raise
        names = ", ".join(message.kafka_configs)
        session.warn("configs_not_kept", f"topic {message.name!r} cannot keep {names} as set: {error}")
    else:
        # An older node that is asked directly takes the request, and ignores the field.
        wanted = {} if isinstance(message, DeleteTopic) else message.kafka_configs
        if lost := [name for name, value in wanted.items() if value and name not in reply.topic.kafka_configs]:
            cause = "a node is of an older version; upgrade it"
            session.warn("configs_not_kept", f"topic {message.name!r} cannot keep {', '.join(lost)} as set: {cause}")
        return reply
    message.kafka_configs = {}
    return await send(session, message) if isinstance(message, CreateTopic) or message.settings else None


async def validate(session: Session, message: CreateTopic | AlterTopic) -> None:
    """Raises what `send` would. An older node can tell only whether the user has the right."""
    if message.settings or isinstance(message, CreateTopic):
        dry = ValidateTopic(name=message.name, settings=message.settings, alter=isinstance(message, AlterTopic))
        with contextlib.suppress(UnknownOperation):
            await session.client.ask(dry)
            return
    await session.client.check_manage_right(message.name)


async def alter(session: Session, message: AlterTopic, validate_only: bool) -> None:
    """Changes a topic, or finds out whether it could."""
    if validate_only or not (message.settings or message.kafka_configs):
        await validate(session, message)
    else:
        await send(session, message)
