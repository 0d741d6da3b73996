"""Keeps the MQTT server's copy of the cluster's topics, nodes and users, and fetches it again whenever they change.

It also checks that the topics which the server needs exist and have fitting settings. If not, `problem` says what is
wrong and which command helps, and the server waits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from zbroker.base.text import command_line
from zbroker.base.units import parse_address
from zbroker.client.runner import RETRY_PAUSE_S, Signal
from zbroker.errors import UnknownTopic
from zbroker.gateways.mqtt.clock import TICK_S
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.protocol.erasures import last_erasure_id
from zbroker.protocol.messages import DescribeUsers, Erasure, Metadata, MetadataReply, Topic, User
from zbroker.shared.mqtt.routes import OWN_TOPICS, STATE_TOPIC, Route, routed_topics
from zbroker.shared.refused_topics import refused_topic
from zbroker.shared.topics import NAME_MAX, SETTINGS, TopicSettings, parse_settings


class Problem(NamedTuple):
    """Why a server cannot serve, as a clause, and the command that helps."""

    clause: str
    command: str = ""


def settings_of(topic: Topic) -> TopicSettings:
    """Returns a topic's settings. A node of a later version may know more settings."""
    known = parse_settings({name: value for name, value in topic.settings.items() if name in SETTINGS})
    return TopicSettings(**known)  # type: ignore[arg-type]


async def describe(requests: Requests, names: Iterable[str]) -> MetadataReply:
    """Returns metadata with those of some topics that exist."""
    wanted = sorted(names)
    while True:
        reply: MetadataReply = await requests.ask(Metadata(topics=wanted))
        if all(topic.error in (None, UnknownTopic.code) for topic in reply.topics):
            reply.topics = [topic for topic in reply.topics if topic.error is None]
            requests.erasure_ids |= {topic.topic_id: last_erasure_id(topic.erasures) for topic in reply.topics}
            return reply
        await requests.tasks.sleep(RETRY_PAUSE_S)


class Directory:
    """Follows the cluster's metadata.

    Attributes:
        topics: the table and the routed topics, as far as they exist.
        other_names: further topics whose erasures matter, such as those of former routes.
        erasures: by topic, for the routed topics, those of their refused messages, and the others.
        hosts: by node, the host under which the other nodes know it.
        problem: None if the topics let the server run.
        on_change: called after each refresh.
    """

    def __init__(self, requests: Requests, routes: tuple[Route, ...], limits: Limits, *, has_keys: bool) -> None:
        self.topics: dict[str, Topic] = {}
        self.other_names: set[str] = set()
        self.erasures: dict[str, tuple[Erasure, ...]] = {}
        self.hosts: dict[str, str] = {}
        self.users: dict[str, User] = {}
        self.users_version = 0
        self.problem: Problem | None = None
        self.on_change: Callable[[], None] = lambda: None
        self.has_keys = has_keys
        self._requests = requests
        self._routed = routed_topics(routes)
        self._limits = limits
        self._refreshed = Signal(requests.tasks.host)
        self._begun = 0
        self._finished = 0
        self._wanted = 1

    @property
    def layout(self) -> dict[str, tuple[str, int]]:
        """The id and the number of partitions of each topic."""
        return {name: (topic.topic_id, len(topic.partitions)) for name, topic in self.topics.items()}

    async def run(self) -> None:
        """Refreshes after each change of the metadata, and when somebody waits for it."""
        tasks = self._requests.tasks
        version = None
        while True:
            if version != tasks.host.metadata_version() or self._wanted > self._begun:
                version = tasks.host.metadata_version()
                self._begun += 1
                version = min(version, await self._refresh())  # a node that lags behind is asked again
                self._finished += 1
                self.on_change()
                self._requests.followed_version = version
                self._refreshed.notify()
            await tasks.sleep(TICK_S)

    async def until_ready(self) -> None:
        """Waits until the topics let the server run."""
        await self._refreshed.until(lambda: self._finished and self.problem is None)

    async def until_refreshed(self) -> None:
        """Waits for metadata that are newer than this call. They are asked for at most once in `TICK_S`."""
        wanted = self._wanted = self._begun + 1
        await self._refreshed.until(lambda: self._finished >= wanted)

    async def _refresh(self) -> int:
        """Returns the version that a node has answered with."""
        needed = {STATE_TOPIC, *self._routed}
        refused = {name for name in map(refused_topic, self._routed) if len(name) <= NAME_MAX}
        reply = await describe(self._requests, needed | refused | self.other_names)
        if self.has_keys:
            described = await self._requests.ask(DescribeUsers())
            self.users = {user.name: user for user in described.users}
            self.users_version = described.version
        self.topics = {topic.name: topic for topic in reply.topics if topic.name in needed}
        self.erasures = {topic.name: topic.erasures for topic in reply.topics if topic.name != STATE_TOPIC}
        self.hosts = {
            node.name: parse_address(node.internal_address).host if node.internal_address else node.host
            for node in reply.nodes
        }
        self.problem = self._find_problem()
        return reply.metadata_offset

    def _find_problem(self) -> Problem | None:
        if restoring := [name for name, topic in self.topics.items() if topic.restoring]:
            return Problem(f"the topic {restoring[0]} is being restored")
        for name in dict.fromkeys([*OWN_TOPICS, *self._routed]):
            if name not in self.topics:
                command = "zbroker mqtt init" if name in OWN_TOPICS else command_line("topic create", name)
                return Problem(f"the topic {name} does not exist", command)
            if problem := _problem_of(self.topics[name]):
                return problem
        count = sum(len(self.topics[name].partitions) for name in self._routed)
        if count > self._limits.partitions:
            return Problem(
                f"the routed topics have {count} partitions, and may have {self._limits.partitions}; route to topics "
                "with fewer partitions"
            )
        return None


def _problem_of(topic: Topic) -> Problem | None:
    name = topic.name
    settings = settings_of(topic)
    if name == STATE_TOPIC and (settings.cleanup != "compact" or len(topic.partitions) > 1):
        return Problem(
            f"the topic {name} is no table with one partition; delete it, and then run `zbroker mqtt init`",
            command_line("topic delete", name),
        )
    if name != STATE_TOPIC and settings.compacts:
        return Problem(
            f"the routed topic {name} is compacted, which would remove waiting messages; route to a topic that is not"
        )
    if name in OWN_TOPICS and topic.schema is not None and topic.schema.mode == "refuse":
        return Problem(f"the topic {name} has a schema, and must take any value", command_line("schema remove", name))
    return None
