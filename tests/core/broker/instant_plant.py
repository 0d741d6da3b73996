"""A cluster with a topic for each device, in which nothing is left to chance."""

from __future__ import annotations

from collections import deque

import msgspec
from core.broker.simulated_node import SimulatedNode, batch

from zbroker.core.log import file_names
from zbroker.core.log.journal.journal import JournalSettings
from zbroker.protocol import frames as wire
from zbroker.protocol.messages import CreateTopic, Produce, ProduceReply

STEP_MS = 25
BATCH = bytes(batch([bytes(100)]))


class Plant:
    """Nodes whose disks and network take no time. It is their `PeerTransport`."""

    def __init__(self, nodes, fsync):
        self.fsync = fsync
        self.messages = deque()
        self.leaders = {}
        self.nodes = {name: SimulatedNode(journal=JournalSettings(size=1 << 20)) for name in "abc"[:nodes]}
        for name, node in self.nodes.items():
            self._start(name, node)
        self.live(seconds=3)

    def _start(self, name, node):
        def write_now(folder, base, position, data):
            node.disk.write(file_names.path(folder, base, file_names.LOG), position, [data])
            return True

        peers = tuple(other for other in self.nodes if other != name)
        node.settings = msgspec.structs.replace(
            node.settings, node=name, host=name, disk_id=name * 32, voters=tuple(self.nodes), peers=peers
        )
        node.rng.seed(name)
        node.peers = self
        node.start(serve=False)
        node.storage.write_now = write_now
        node.transport.listening = False

    def send(self, node, _lane, frames):
        self.messages.append((self.nodes[node], list(map(bytes, frames))))

    def connect(self, *_):
        """All nodes are connected."""

    try_address = connect

    def connection_problem(self, _node):
        return ""

    def create_topics(self, count):
        first = self.nodes["a"]
        for number in range(count):
            first.send(CreateTopic(name=f"t{number}", settings={"fsync": self.fsync}, request_id=str(number)))
        self.live(seconds=1)
        self.leaders = {topic.name: topic.partitions[0].leader for topic in first.broker.metadata.topics.values()}
        assert len(self.leaders) == count

    def live(self, *, seconds, rate=0):
        """Lets time pass, in which each topic gets `rate` records a second. Returns how many were acknowledged."""
        topics = list(self.leaders)
        sent = 0
        for elapsed in range(STEP_MS, round(seconds * 1000) + 1, STEP_MS):
            due = elapsed * rate * len(topics) // 1000
            self._produce([topics[number % len(topics)] for number in range(sent, due)])
            sent = due
            for node in self.nodes.values():
                node.tick(STEP_MS)
            self._settle()
        acknowledged = 0
        for node in self.nodes.values():
            for replies in node.transport.replies.values():
                acknowledged += sum(isinstance(reply, ProduceReply) for reply, _ in replies)
            node.transport.replies.clear()
        return acknowledged

    def _produce(self, topics):
        for name, node in self.nodes.items():
            led = [topic for topic in topics if self.leaders[topic] == name]
            requests = [(topic.encode(), [wire.encode(Produce(topic=topic, partition=0)), BATCH], "") for topic in led]
            if requests:
                node.broker.requests.on_turn(requests, node.now, node.wall)
        self._settle()

    def _settle(self):
        while self.messages or not all(node.storage.idle for node in self.nodes.values()):
            for node in self.nodes.values():
                done = []
                node.storage.deliver = done.append
                node.run()
                if done:
                    node.broker.on_events(done, node.now)
            while self.messages:
                node, frames = self.messages.popleft()
                node.broker.on_peer_message(frames, node.now, node.wall)
