"""Erasures and compactions for the topics of `App.simulate`."""

from __future__ import annotations

import itertools
from typing import Any

from msgspec.structs import replace

from zbroker.errors import Forbidden
from zbroker.protocol import messages
from zbroker.protocol.batch import read_header
from zbroker.protocol.chunks import Batch
from zbroker.protocol.erasures import erase_in_batch, make_erasure, rules_for
from zbroker.streams import App, AppSimulation


class Erasing:
    """A simulation whose broker takes erasures.

    Attributes:
        compactions: the topic and the ends of each request.
        refuses: the kinds of requests for which the app lacks the right.
    """

    def __init__(self, app: App, partitions: Any = 1) -> None:
        self.test: AppSimulation = app.simulate(partitions=partitions)
        self.compactions: list[tuple[str, list[int]]] = []
        self.refuses: tuple[type, ...] = ()
        self._ids = itertools.count()
        self._answer_others = self.test.broker._answer
        self.test.broker._answer = self._answer

    def _answer(self, message: Any, body: Any) -> messages.Reply:
        if isinstance(message, self.refuses):
            raise Forbidden("the user lacks a right")
        if isinstance(message, messages.EraseRecords):
            self.commit(message.name, message.erasure)
            return messages.EraseRecordsReply(topic=self.test.broker.topics[message.name])
        if isinstance(message, messages.CompactTopic):
            self.compactions.append((message.name, [end for end, _ in message.ends]))
            self.commit(message.name, messages.Erasure(message.erasure_id, message.ends))
            return messages.CompactTopicReply(topic=self.test.broker.topics[message.name])
        reply = self._answer_others(message, body)
        return replace(reply, leader_epoch=0) if isinstance(reply, messages.ListOffsetsReply) else reply

    def prepare(self, *keys: str, topic: str = "in", **selection: Any) -> messages.Erasure:
        """Returns an erasure with the topic's present ends."""
        ends = [(log.end, 0) for log in self.test.broker.logs[topic]]
        return make_erasure(f"e{next(self._ids)}", ends, [key.encode() for key in keys], **selection)

    def commit(self, topic: str, erasure: messages.Erasure, *, reaches_copies: bool = True) -> None:
        broker = self.test.broker
        erasures = (*broker.topics[topic].erasures, replace(erasure, reaches_copies=reaches_copies))
        broker.topics[topic] = replace(broker.topics[topic], erasures=erasures)
        broker.version += 1
        for number, log in enumerate(broker.logs[topic]):
            for index, batch in enumerate(log.batches):
                if new := erase_in_batch(batch.chunk, batch.header, rules_for([erasure], number)):
                    log.batches[index] = Batch(new, 0, read_header(new))

    def erase(self, *keys: str, topic: str = "in", **selection: Any) -> None:
        """Erases records, and lets the app follow."""
        self.commit(topic, self.prepare(*keys, topic=topic, **selection))
        self.settle()

    def settle(self) -> None:
        """Gives tasks the time to open again."""
        self.test.advance("2s")
        self.test.run()

    def followed(self) -> set[messages.Followed]:
        return {one for task in self.test.manager.tasks.values() for one in task.followed.values()}
