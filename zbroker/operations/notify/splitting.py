"""Decides how much goes into a message, and what is tried after a service has refused it. Pure.

A mail or chat service may refuse a message for its size or for one item's content, and that must not block all later
messages. So the number of items is halved until the service takes the message. A single item is then shortened, and at
last replaced by its *stand-in*, a text without any key or value.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol, TypeVar

from zbroker.operations.notify.messages import ITEMS_MAX, Message

SHORTENED_MIN = 60
"""Characters of an item, below which the stand-in says more."""

Item = TypeVar("Item")


class NotDelivered(Exception):
    """A service has not taken a message. The text says why, without secrets."""


class Refused(NotDelivered):
    """The cause may be the message's size or content."""


class Service(Protocol):
    """Where messages go."""

    def fits(self, message: Message) -> bool:
        """Returns whether a message is within the service's known limits."""

    def send(self, message: Message) -> None:
        """Returns once the service has taken a message, or raises `NotDelivered`."""


class Splitter:
    """Splits the messages to one URL. After a refusal, the messages grow again slowly."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._items_max = ITEMS_MAX

    def send_first(self, items: Sequence[Item], compose: Callable[[Sequence[Item]], Message]) -> Message:
        """Sends one message with as many of the first items as the service takes, and returns that message.

        Raises:
            NotDelivered: also if every form is refused, since the message is then not the cause.
        """
        counts = range(2, min(len(items), self._items_max) + 1)
        count = 1 + bisect_left(counts, True, key=lambda count: not self._service.fits(compose(items[:count])))
        refusal = None
        for message in _ever_smaller(items[:count], compose):
            try:
                self._service.send(message)
            except Refused as error:
                refusal = error
                continue
            if refusal:
                self._items_max = len(message.items)
            else:
                self._items_max = min(self._items_max + 1 + self._items_max // 8, ITEMS_MAX)
            return message
        raise NotDelivered(str(refusal))


def _ever_smaller(items: Sequence[Item], compose: Callable[[Sequence[Item]], Message]) -> Iterator[Message]:
    while len(items) > 1:
        yield compose(items)
        items = items[: len(items) // 2]
    message = compose(items)
    yield message
    text = message.body
    while len(text) > SHORTENED_MIN:
        text = text[: max(len(text) // 2, SHORTENED_MIN)]
        yield message._replace(items=[f"{text}..."])
    yield message._replace(title="zbroker", items=[message.stand_in])
