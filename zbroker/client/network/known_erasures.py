"""Remembers the erasures that a client has received, so that metadata replies need not repeat them. Pure.

A topic's metadata list all its erasures, which may have many keys, and clients ask for metadata often. So a request
names the last known erasure of each topic, and the node omits all up to that one. For example, if the client knows A
and B, it names B and gets only C. `complete` puts A and B back, so the users of `NetworkClient` see all three.
"""

from __future__ import annotations

from heapq import nlargest

from zbroker.protocol.messages import Erasure, Metadata, MetadataReply

TOPICS_NAMED_MAX = 100
"""A request names the topics with the most erasures, and has to stay below `HEAD_MAX` beside its list of names."""

Named = dict[str, tuple[Erasure, ...]]
"""By topic id: the erasures that a request calls known."""


class KnownErasures:
    """One client's erasures.

    Attributes:
        are_needed: False for a client that only writes. It then gets none.
    """

    def __init__(self) -> None:
        self.are_needed = True
        self._by_name: dict[str, tuple[str, tuple[Erasure, ...]]] = {}

    def name_in(self, request: Metadata) -> Named:
        """Has a request say which erasures its reply may omit, and returns them for `complete`."""
        names = self._by_name if request.topics is None else filter(self._by_name.__contains__, request.topics)
        named = dict(nlargest(TOPICS_NAMED_MAX, map(self._by_name.__getitem__, names), key=lambda one: len(one[1])))
        ids = {topic_id: erasures[-1].id for topic_id, erasures in named.items()}
        request.known_erasures = ids if self.are_needed else None
        return named

    def complete(self, reply: MetadataReply, request: Metadata, named: Named) -> None:
        """Puts the omitted erasures back into a reply, and remembers the new ones."""
        if request.topics is None:
            self._by_name = {one.name: known for one in reply.topics if (known := self._by_name.get(one.name))}
        for topic in reply.topics:
            if topic.topic_id in named and reply.omitted_erasures.pop(topic.topic_id, 0):
                topic.erasures = named[topic.topic_id] + topic.erasures
            if topic.erasures:
                self._by_name[topic.name] = topic.topic_id, topic.erasures
            else:
                self._by_name.pop(topic.name, None)
