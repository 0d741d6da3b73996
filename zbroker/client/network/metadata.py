"""Caches what a client knows of the cluster's nodes, topics and leaders, and decides when to ask for it again.

Clients need the metadata to send each request to the right node. Any node can answer, but a node may be behind or cut
off. The *version* of the metadata is their offset in the metadata log, and nodes announce new versions to their
subscribers. The node that announced a newer version is asked first, then the node that answered last, and nodes that
did not answer last of all. The cache drops replies that are older than what it has, and leaders of older epochs.

There is one exception, a *rollback*: a cluster that has come back from old disk images really has older metadata, and
the cache would ignore them for ever. So it forgets its versions and epochs if the controller itself keeps answering
with older ones for `ROLLED_BACK_AFTER`, or if the only node of a cluster names older epochs.

============================================= =======================================================================
event                                         next metadata request
============================================= =======================================================================
a node announces a newer version              at once
a partition has no leader, or a request did   at once, and again while that lasts, after pauses that are a tenth of the
not reach it (`refresh_urgently`)             time it has lasted; each time another node is asked
a connection is lost                          at once
a topic is not known                          at once, and again for a moment: it may have been created just now
none                                          after `REFRESH_INTERVAL`
============================================= =======================================================================
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from zbroker.base.log_limits import USUAL_GAP_S
from zbroker.base.text import quote_word
from zbroker.base.units import Address, UnitError, parse_size
from zbroker.client.lasting_warning import LastingWarning
from zbroker.client.lineage import ancestors_of
from zbroker.client.logger import log
from zbroker.client.network.backoff import Backoff, RetryBackoff, earliest
from zbroker.client.network.descriptors import NO_DESCRIPTORS
from zbroker.client.network.network_client import NetworkClient, ReplyOrError, SubjectSubscription
from zbroker.client.network.node_addresses import NodeAddresses
from zbroker.client.network.request_size import names_fit
from zbroker.client.network.routed_request import UNKNOWN_GRACE, RoutedRequest
from zbroker.client.periods import stamps_records
from zbroker.errors import Forbidden, NotReady, ServersUnreachable, UnknownTopic, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.frames import CLUSTER_SUBJECT
from zbroker.shared.security.rights import Right, forbidden

REFRESH_INTERVAL = 30.0
"""Seconds between refreshes without an event. They notice new partitions even if an announcement was lost."""
REFRESH_BACKOFF = 0.02
"""Least seconds between a reply and the next request."""
NEWS_BACKOFF = 0.002
"""Least seconds between a reply and the next request, if a newer version was announced or a new topic is used."""
URGENT_SHARE = 0.1
"""While a partition has no leader: the pause between two requests, as a share of the time that this has lasted."""
URGENT_BACKOFF_MAX = 1.0
URGENT_RESET_AFTER = 2.0
"""Seconds without an urgent refresh after which the pauses begin small again."""
ATTEMPT_TIMEOUT = 2.0
"""Seconds that one node has to answer."""
UNRELATED_CHANGE_DELAY = 0.1
"""Seconds before a refresh for a change that concerns none of the client's topics."""
ROLLED_BACK_AFTER = 3.0
"""Seconds for which a controller answers with older metadata before they count. A deposed one has resigned by then."""
UNKNOWN_TOPIC = UnknownTopic.code
"""The error of a topic that does not exist. After any other error another node may know the topic."""
DEFAULT_MAX_BATCH = 4 << 20
"""A topic's `max_batch` if its settings have none."""


class LeaderAndEpoch(msgspec.Struct, frozen=True, gc=False):
    """A partition's leader and leader epoch; `address` is None while there is no leader."""

    address: Address | None
    node: str | None
    epoch: int


class TopicView(msgspec.Struct, frozen=True):
    """One topic as the latest metadata describe it. It has nothing to do with SQL views."""

    name: str
    topic_id: str
    leaders: tuple[LeaderAndEpoch, ...]
    max_batch: int
    append_time: bool
    refuses_misfits: bool = False
    ancestors: tuple[messages.Ancestor, ...] = ()
    schema: messages.TopicSchema | None = None
    erasures: tuple[messages.Erasure, ...] = ()


class MetadataCache:
    """The cluster's metadata, for the topics that the client uses, or for all."""

    def __init__(
        self,
        bootstrap_servers: Iterable[Address],
        network: NetworkClient,
        random: Callable[[], float],
        *,
        all_topics: bool = False,
        follow_changes: bool = True,
        right: Right = "read",
        on_schema: Callable[[str, messages.TopicSchema], None] | None = None,
    ) -> None:
        self._on_schema = on_schema
        """Called with a topic's name and schema when the client first sees that schema."""
        self._right = right
        """The right that the client needs on its topics, for errors."""
        self.bootstrap_servers = tuple(bootstrap_servers)
        self.nodes: dict[str, Address] = {}
        self.topics: dict[str, TopicView] = {}
        self.unknown_topics: dict[str, ZBrokerError] = {}
        """Topics in use that do not exist, once `UNKNOWN_GRACE` has passed."""
        self.once_unknown: set[str] = set()
        """Topics that did not exist at some time since the client uses them. If they exist now, they are new."""
        self.version = -1
        self.cluster_id = ""
        self.controller: str | None = None
        self.update_count = 0
        """How many times the metadata were updated. Callers compare it to know when to look again."""
        self.rollbacks = 0
        """How often the cache has gone back to older metadata."""
        self.failures: dict[Address, str] = {}
        """Why nodes did not answer the last request, the longest ago first."""
        self.announced_versions: dict[Address | None, int] = {}
        """The newest version that each node announced. A node that is behind may not know which partitions it leads."""
        self.last_reply: messages.MetadataReply | None = None
        self.node_addresses = NodeAddresses(network, self.bootstrap_servers)
        self._network = network
        self._all_topics = all_topics
        self._follow_changes = follow_changes
        self._tracked: dict[str, float] = {}
        """Topics in use, and since when each is unknown (-1: it is not)."""
        self._announced_version = -1
        self._announcer: Address | None = None
        """The node that announced that version."""
        self._answerer: Address | None = None
        """The node that sent the latest reply."""
        self._older_since: float | None = None
        """Since when the controller has answered with older metadata, and no node with newer."""
        self._refresh_at: float | None = None
        self._refresh_request: RoutedRequest | None = None
        self._requested_topics: list[str] | None = None
        self._rotation = 0
        self._rotate = False
        """Whether the next request goes to another node first."""
        self._asked_at = -1e9
        self._heard_at = -1e9
        """When a node last sent metadata or its beacon."""
        self._last_refresh_at = -1e9
        self._leader_missing_since = -1e9
        self._leader_missing_at = -1e9
        self._random = random
        self._backoff = Backoff(random)
        self.unreachable_reason = ""
        """Why no metadata arrive, for an error's sentence; empty while nodes answer."""
        self.answered_at = -1e9
        """When a node last answered the cache's own request."""
        self.recovered_at = -1e9
        """When a node last did so after a time in which none did."""
        self.outage_warning = LastingWarning()
        self.usual_gap_s = USUAL_GAP_S
        """How long an outage may last without a warning, once a node has answered."""
        self._gap_began_at: float | None = None
        self._may_have_spare = False
        """Whether there may be a connection to one of the `_spare_servers`."""
        network.erasures.are_needed = right != "write"
        network.disconnect_listener = self._on_disconnect
        network.connect_listener = self._on_connect

    @property
    def newest_version(self) -> int:
        """The newest version that is known to exist. It is announced a round trip before the cache has it."""
        return max(self.version, self._announced_version)

    def track(self, topic: str, now: float) -> None:
        """Keeps a topic's metadata from now on."""
        backoff = REFRESH_BACKOFF
        if topic not in self._tracked:
            self._tracked[topic] = -1.0
            backoff = NEWS_BACKOFF
        if topic not in self.topics:
            self.unknown_topics.pop(topic, None)
            self._schedule_refresh(max(now, self._last_refresh_at + backoff))

    def track_all(self, now: float) -> None:
        """Keeps the metadata of every topic from now on."""
        if not self._all_topics:
            self._all_topics = True
            self.request_refresh(now)

    def follow_changes(self) -> None:
        """Has all nodes push the news of changed metadata from now on."""
        if not self._follow_changes:
            self._follow_changes = True
            self._network.effects.extend(SubjectSubscription(one, CLUSTER_SUBJECT, "add") for one in self.addresses())

    def untrack(self, topic: str) -> None:
        """Forgets a topic that the client no longer uses."""
        self._tracked.pop(topic, None)
        self.topics.pop(topic, None)
        self.unknown_topics.pop(topic, None)
        self.once_unknown.discard(topic)

    def request_refresh(self, now: float, pause: float = 0.0) -> None:
        """Has the metadata requested soon, after a pause; several calls cause one request."""
        self._schedule_refresh(max(now + pause, self._last_refresh_at + REFRESH_BACKOFF))

    def refresh_urgently(self, now: float) -> None:
        """A partition has no leader that can be reached: called while that lasts. See the module's table."""
        if now - self._leader_missing_at > URGENT_RESET_AFTER:
            self._leader_missing_since = now
        self._leader_missing_at = now
        pause = min(URGENT_BACKOFF_MAX, REFRESH_BACKOFF + URGENT_SHARE * (now - self._leader_missing_since))
        self._rotate = True
        self._schedule_refresh(max(now, self._last_refresh_at + pause))

    def on_change(self, change: messages.ClusterChange, now: float) -> None:
        """A node has announced the version of its metadata."""
        if self.cluster_id and change.cluster_id and change.cluster_id != self.cluster_id:
            return
        self._heard_at = now
        sender = self.nodes.get(change.node)
        if sender is not None and change.metadata_offset > self.announced_versions.get(sender, -1):
            self.announced_versions[sender] = change.metadata_offset
        if change.metadata_offset <= self.newest_version:
            return
        self._announced_version = change.metadata_offset
        self._announcer = sender or self._announcer
        if self._announcer is not None:
            self.failures.pop(self._announcer, None)
        if self._all_topics or not change.topics or any(name in self._tracked for name in change.topics):
            self._schedule_refresh(max(now, self._last_refresh_at + NEWS_BACKOFF))
        else:
            self.request_refresh(now, UNRELATED_CHANGE_DELAY)

    def is_up_to_date(self, outcome: ReplyOrError) -> bool:
        """Whether an outcome has metadata that are not older than the cache's."""
        return isinstance(outcome, messages.MetadataReply) and (
            outcome.cluster_id != self.cluster_id or outcome.metadata_offset >= self.version
        )

    def update(self, reply: messages.MetadataReply, now: float) -> None:
        """Takes the metadata of a reply to another request than the cache's own."""
        self._heard_at = now
        if self.is_up_to_date(reply):
            self._compare_epochs(reply, None, now)
            self._apply(reply, [], now)
            if reply.controller is None:
                self._rotate = True  # the node may be cut off from the others, and its metadata then stay old

    def on_not_leader(self, topic: str, partition: int, details: dict[str, object], now: float) -> None:
        """Takes the leader that a `NotLeader` error names, if its epoch is newer."""
        view = self.topics.get(topic)
        name, epoch = details.get("leader"), details.get("epoch")
        if view is None or not isinstance(name, str) or not isinstance(epoch, int):
            return
        address = self.nodes.get(name)
        if address is None or not 0 <= partition < len(view.leaders) or epoch <= view.leaders[partition].epoch:
            return
        self._set_leader(topic, partition, LeaderAndEpoch(address, name, epoch))
        self._leader_missing_since = now

    def on_stale_epoch(self, topic: str, partition: int, seen_epoch: int) -> None:
        """Notes a leader epoch that a reader has seen, and that the partition's leader no longer has.

        Records can arrive while metadata do not, so the cache may have missed that epoch. Without it, the next reply
        would not show that the cluster has come back from old disk images.
        """
        leader = self.leader(topic, partition)
        if leader is not None and seen_epoch > leader.epoch:
            self._set_leader(topic, partition, msgspec.structs.replace(leader, epoch=seen_epoch))

    def _set_leader(self, topic: str, partition: int, leader: LeaderAndEpoch) -> None:
        view = self.topics[topic]
        leaders = list(view.leaders)
        leaders[partition] = leader
        self.topics[topic] = msgspec.structs.replace(view, leaders=tuple(leaders))

    def leader(self, topic: str, partition: int) -> LeaderAndEpoch | None:
        """The partition's leader; None if the partition is not known."""
        view = self.topics.get(topic)
        if view is None or not 0 <= partition < len(view.leaders):
            return None
        return view.leaders[partition]

    def schema_of(self, topic: str) -> messages.TopicSchema | None:
        """Returns a topic's schema, or None if no schema is known. Any thread may call this."""
        view = self.topics.get(topic)
        return None if view is None else view.schema

    def addresses(self) -> list[Address]:
        """The addresses of all known nodes."""
        return list(dict.fromkeys(self.nodes.values()))

    def step(self, now: float) -> float | None:
        """Requests the metadata when that is due; returns when to call again."""
        due = None
        if self._network.first_asked_at:
            moved, due = self.node_addresses.step(now)
            if moved:
                self._apply_new_addresses(now)
        if self._may_have_spare:
            self._close_spare_connections()
        return earliest(self._refresh_if_due(now), due)

    def _spare_servers(self) -> list[Address]:
        """Returns the `servers` that are other names, such as `localhost`, of nodes that the client is connected to."""
        spare = []
        for address in self.bootstrap_servers:
            hello = self._network.hellos.get(address)
            if hello is None or self.node_addresses.name_of(address):
                continue
            if hello.cluster_id not in ("", self.cluster_id):
                continue
            in_use = self.nodes.get(hello.node)
            if in_use != address and in_use in self._network.connected:
                spare.append(address)
        return spare

    def _close_spare_connections(self) -> None:
        """Closes second connections to a node once they are idle, since each takes four file descriptors."""
        self._may_have_spare = False
        for address in self._spare_servers():
            if address in self._network.in_flight_counts:
                self._may_have_spare = True
            elif address in self._network.connected:
                self._network.hang_up(address)

    def _refresh_if_due(self, now: float) -> float | None:
        request = self._refresh_request
        if request is not None:
            due = self._refresh_at if self._announced_version > self.version else None
            if due is not None and now >= due and self._announcer is not None:
                self._refresh_at = due = None
                request.hedge_to(self._announcer, now)
            return earliest(request.step(now), due)
        if self._refresh_at is None:
            if self.update_count and (self._tracked or self._all_topics):
                self._refresh_at = self._last_refresh_at + REFRESH_INTERVAL
            else:
                return None
        if now < self._refresh_at:
            return self._refresh_at
        self._refresh_at = None
        self._asked_at = now
        self._requested_topics = list(self._tracked) if not self._all_topics and names_fit(self._tracked) else None
        self._refresh_request = RoutedRequest(
            messages.Metadata(topics=self._requested_topics), self, self._network, RetryBackoff(self._random),
            self._on_reply, now=now, attempt_timeout=ATTEMPT_TIMEOUT, rounds=1, check=self.check_reply,
        )  # fmt: skip
        return self._refresh_request.step(now)

    def _schedule_refresh(self, due: float) -> None:
        if self._refresh_at is None or due < self._refresh_at:
            self._refresh_at = due

    def check_reply(self, reply: messages.Reply) -> ZBrokerError | None:
        """Why a reply cannot be used; None if it can."""
        if self.is_up_to_date(reply):
            return None
        controller = reply.controller if isinstance(reply, messages.MetadataReply) else None
        return NotReady("its metadata are older than what is known", older_controller=controller)

    def _on_older_controller(self, now: float) -> None:
        """Takes the cluster for rolled back once its controller has answered with older metadata for a while."""
        if self._older_since is None:
            self._older_since = now
        elif now >= self._older_since + ROLLED_BACK_AFTER:
            self._on_rollback()
            self.request_refresh(now)

    def _on_rollback(self) -> None:
        """Forgets all versions and epochs, so that the next reply counts."""
        log.warning("the cluster has older metadata than before, as after a start from an old disk image")
        self._older_since = None
        self.rollbacks += 1
        self.version = self._announced_version = -1
        self.announced_versions.clear()
        self.last_reply = None
        for name, view in self.topics.items():
            leaders = tuple(msgspec.structs.replace(leader, epoch=-1) for leader in view.leaders)
            self.topics[name] = msgspec.structs.replace(view, leaders=leaders)

    def _compare_epochs(self, reply: messages.MetadataReply, sender: Address | None, now: float) -> None:
        """Notices a cluster that has gone back, although its metadata version has passed the cache's again."""
        if not self._has_older_epochs(reply):
            self._older_since = None
        elif len(reply.nodes) == 1:
            self._on_rollback()
        elif (controller := self.nodes.get(reply.controller or "")) is not None:
            if sender == controller:
                self._on_older_controller(now)
            else:  # this node may just be behind, so the controller has to be asked, even if it has failed before
                self.failures.pop(controller, None)

    def _has_older_epochs(self, reply: messages.MetadataReply) -> bool:
        """Whether a reply has a lower leader epoch for a partition than this cache has."""
        for topic in reply.topics:
            known = self.topics.get(topic.name)
            if known is not None and known.topic_id == topic.topic_id:
                pairs = zip(topic.partitions, known.leaders, strict=False)
                if any(part.leader_epoch < before.epoch for part, before in pairs):
                    return True
        return False

    # The route of a metadata request ---

    def find(self, _now: float) -> list[Address]:
        """All known nodes, the best one to ask first."""
        known = list(dict.fromkeys((*self.nodes.values(), *self.bootstrap_servers)))
        spare = [address for address in self._spare_servers() if address not in self.failures]
        responsive = [address for address in known if address not in self.failures and address not in spare]
        if self._rotate and responsive:
            self._rotate = False
            self._rotation += 1
            first = self._rotation % len(responsive)
            responsive = responsive[first:] + responsive[:first]
        elif self._answerer is not None:
            responsive.sort(key=lambda address: address != self._answerer)
        if self._announced_version > self.version:
            responsive.sort(key=lambda address: address != self._announcer)
        failed = [address for address in self.failures if address in known]  # the longest ago first
        return responsive + spare + failed

    def still_leads_to(self, _address: Address) -> bool:
        """True: any node can answer."""
        return True

    def on_failure(self, address: Address, error: ZBrokerError, now: float) -> None:
        """A node did not answer, or with old metadata: others are asked first from now on."""
        self.failures.pop(address, None)
        self.failures[address] = f"{address}: {error}" if isinstance(error, NotReady) else str(error)
        if self.nodes.get(str(error.details.get("older_controller"))) == address:
            self._on_older_controller(now)

    def on_success(self, address: Address) -> None:
        """A node has answered."""
        self.failures.pop(address, None)

    def no_answer(self, last: ZBrokerError | None) -> ZBrokerError:
        """The error of a request that no node answered in time."""
        cut_off = [
            self.node_addresses.unreachable_error(address, at_once=True)
            for address in self.failures
            if str(address) in str(last)
        ]
        if any(cut_off):
            reason = str(next(filter(None, cut_off)))
        elif last is not None:
            reason = str(last)
        elif self.failures:
            reason = self.describe_failures()
        else:
            reason = f"{', '.join(map(str, self.bootstrap_servers))}: no answer"
        advice = self.key_file_advice()
        question = "" if NO_DESCRIPTORS in reason else "; is the node running, and are these its host and port?"
        error = ServersUnreachable(
            f"no server answered in time ({reason}){advice or question}",
            servers=[str(server) for server in self.bootstrap_servers],
        )
        if advice:
            error.details["from_key_file"] = True
        error.__cause__ = last
        return error

    def _on_disconnect(self, address: Address, reason: str, now: float) -> None:
        if self.node_addresses.on_disconnect(address, reason, now):
            self._apply_new_addresses(now)
        if self._follow_changes and address in self.nodes.values() and address not in self.failures:
            self.failures[address] = f"{address}: {reason}"
            self.request_refresh(now)

    def _on_connect(self, address: Address, hello: messages.HelloReply, now: float) -> None:
        self._may_have_spare = True
        if self.node_addresses.on_connect(address, hello, now):
            self._apply_new_addresses(now)

    def _apply_new_addresses(self, now: float) -> None:
        """Uses a node's new address, also for the partitions that it leads."""
        if self.last_reply is not None:
            self._apply(self.last_reply, [], now)
            self.request_refresh(now)

    def _on_reply(self, outcome: ReplyOrError, now: float) -> None:
        assert self._refresh_request is not None
        address, self._refresh_request = self._refresh_request.answered_by, None
        self._last_refresh_at = now
        if not isinstance(outcome, messages.MetadataReply):
            for old_node, error in self._network.old_nodes.items():
                self.on_failure(old_node, error, now)
            self.unreachable_reason = f"no server answers ({self.describe_failures()}){self.key_file_advice()}"
            if self._is_needed():
                gets_beacons = self._follow_changes and bool(self.nodes)
                since = self._heard_at if gets_beacons else self._asked_at
                if self._gap_began_at is None:
                    self._gap_began_at = since
                # Before the first answer, the address or the key may be wrong.
                grace_s = self.usual_gap_s if self.nodes else 0.0
                sentence = f"{self.unreachable_reason}; trying on"
                self.outage_warning.note(sentence, now, self._gap_began_at, grace_s=grace_s)
                self.request_refresh(now, self._backoff.next())
            return
        if self.unreachable_reason:  # all nodes may have been down, and none could say so
            self.node_addresses.on_metadata(None, now)
            self.recovered_at = now
            self._gap_began_at = None
            self.outage_warning.end("a server answers again", now)
        self.answered_at = self._heard_at = now
        self.unreachable_reason = ""
        self._compare_epochs(outcome, address, now)
        self._backoff.reset()
        self.node_addresses.on_metadata(outcome.controller, now)
        self._apply(outcome, self._requested_topics, now)
        self._answerer = address if address in self.nodes.values() else self._answerer
        if any(name not in self.topics for name in self._tracked if name not in self.unknown_topics):
            self._rotate = True
            self.request_refresh(now, 0.1)
        elif self.version < self._announced_version:
            if address == self._announcer:
                self.request_refresh(now)
            else:
                self._schedule_refresh(now + NEWS_BACKOFF)

    def _is_needed(self) -> bool:
        """Returns whether the client was waiting for the metadata that it has last asked for."""
        return (
            self.version < 0
            or not self.update_count
            or self._older_since is not None
            or self._asked_at - self._leader_missing_at <= URGENT_RESET_AFTER
            or self._announced_version > self.version
            or any(name not in self.topics for name in self._tracked)
        )

    def _apply(self, reply: messages.MetadataReply, requested: list[str] | None, now: float) -> None:
        self.last_reply = reply
        if reply.cluster_id != self.cluster_id:
            self.cluster_id = reply.cluster_id
            self._announced_version = -1
            self.announced_versions.clear()
        self.version = reply.metadata_offset
        self.controller = reply.controller
        before = self.addresses()
        reachable = [node for node in reply.nodes if node.port > 0]
        self.node_addresses.update(reply.cluster_id, reachable)
        self.nodes = {node.name: self.node_addresses.address_of(Address(node.host, node.port)) for node in reachable}
        if self._follow_changes:
            after = self.addresses()
            for address in [old for old in before if old not in after]:
                self._network.effects.append(SubjectSubscription(address, CLUSTER_SUBJECT, "drop"))
            for address in [new for new in after if new not in before]:
                self._network.effects.append(SubjectSubscription(address, CLUSTER_SUBJECT, "add"))
        self.update_count += 1
        found = {topic.name: topic for topic in reply.topics if topic.error is None}
        uncertain = {topic.name for topic in reply.topics if topic.error not in (None, UNKNOWN_TOPIC)}
        for topic in reply.topics:
            # A known topic stays known, so that sequences and positions are kept. Its requests are refused one by one.
            if topic.error == Forbidden.code and topic.name in self._tracked and topic.name not in self.topics:
                self.unknown_topics[topic.name] = forbidden(reply.user, self._right, topic.name)
        for name, topic in found.items():
            if not self._all_topics and name not in self._tracked:
                continue
            if self._on_schema and topic.schema and topic.schema != self.schema_of(name):
                self._on_schema(name, topic.schema)
            self.topics[name] = self._view(topic, self.topics.get(name), now)
            self.unknown_topics.pop(name, None)
            if name in self._tracked:
                self._tracked[name] = -1.0
        for name in dict.fromkeys((*self.topics, *self._tracked)) if requested is None else requested:
            if name not in found and name not in uncertain:
                self._on_unknown_topic(name, now)

    def _on_unknown_topic(self, name: str, now: float) -> None:
        was_there = self.topics.pop(name, None)
        if name not in self._tracked:
            return  # nobody uses it by its name
        self.once_unknown.add(name)
        since = self._tracked[name]
        if since < 0:
            self._tracked[name] = since = now
        if was_there is not None or now - since >= UNKNOWN_GRACE:
            self.unknown_topics[name] = UnknownTopic(
                f"there is no topic {name!r}; topics are not created by using them", topic=name
            )

    def _view(self, topic: messages.Topic, known: TopicView | None, now: float) -> TopicView:
        leaders = [LeaderAndEpoch(None, None, -1)] * len(topic.partitions)
        for part in topic.partitions:
            if 0 <= part.partition < len(leaders):
                address = self.nodes.get(part.leader) if part.leader is not None else None
                leaders[part.partition] = LeaderAndEpoch(address, part.leader, part.leader_epoch)
        if known is not None and known.topic_id == topic.topic_id:
            for number, before in enumerate(known.leaders[: len(leaders)]):
                if before.epoch > leaders[number].epoch:
                    leaders[number] = before
            if known.leaders != tuple(leaders):
                self._leader_missing_since = now
        return TopicView(
            name=topic.name,
            topic_id=topic.topic_id,
            leaders=tuple(leaders),
            max_batch=_max_batch(topic.settings.get("max_batch")),
            append_time=stamps_records(topic),
            refuses_misfits=topic.schema is not None and topic.schema.mode == "refuse",
            ancestors=ancestors_of(topic),
            schema=topic.schema,
            erasures=topic.erasures,
        )

    def describe_failures(self) -> str:
        """Which nodes did not answer, and why, for an error's sentence."""
        known = dict.fromkeys((*self.nodes.values(), *self.bootstrap_servers))
        return "; ".join(self.failures.get(address) or f"{address}: no answer yet" for address in known)

    def key_file_advice(self) -> str:
        """Returns the end of an error's sentence if no node of the key file has ever answered, and otherwise nothing.

        A client that has had an answer knows the cluster's present nodes, and no longer depends on the file.
        """
        key = self._network.key_file
        if any(NO_DESCRIPTORS in failure for failure in self.failures.values()):
            return ""
        if key is None or key.in_memory or key.is_cluster_key or self._network.hellos:
            return ""
        if key.servers.replace(" ", "") != ",".join(map(str, self.bootstrap_servers)):
            return ""
        file = quote_word(str(key.path))
        return (
            f"; no node that {key.path} lists can be reached: check the network, and that the nodes run. If they were "
            f"removed or have other addresses, run `zbroker key refresh {file} --key {file} --servers HOST:PORT` with "
            "a present node"
        )


def _max_batch(setting: messages.SettingText | None) -> int:
    try:
        return DEFAULT_MAX_BATCH if setting is None else parse_size(setting)
    except UnitError:
        return DEFAULT_MAX_BATCH
