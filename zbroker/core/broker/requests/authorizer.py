"""Checks rights: the one place for requests, their replies, and subscriptions. Only a cluster with keys uses it.

The transport says which public key has sent a message. The key's user is looked up for every message, in the committed
metadata, so that a change holds for open connections too.

Each type of request needs one of the rights in the table below. To *narrow* a request is to take the topics out of it
that its user may not read. A *screen* is a function through which the response passes when it is sent. It checks the
rights again, since they may have changed while the request waited, and removes what the user may not see.

============== ==================================================== ==================================================
a request's    before its handler                                   when it is answered
============== ==================================================== ==================================================
`known`        the key has a user                                   topics and groups without a right are left out
`read`         the right on the topic, by name and by id            the same again: a fetch may have waited
`write`        the same; the reserved producer id needs `admin`
`manage`       the same; `write` creates a topic's refused topic    a change is logged
`group`        the right on the group; topics are narrowed to those the same again; other topics are left out
               that the user may read
               for a queue: the same right, and `check_queue`       the same again
               to revoke tasks: that, or `may_command`
               for a transactional id: the same right, in every     the same again; other ids, topics and groups are
               request that names one; and those on what it adds    left out
`admin`        the user is an administrator                         a change is logged
============== ==================================================== ==================================================
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Literal

from msgspec.structs import replace

from zbroker.base.log_limits import LogLimiter
from zbroker.core.broker.interfaces import BrokerSettings, ReportEvent, Response, Screen
from zbroker.core.broker.throttle import Throttle
from zbroker.core.metadata.controller.queues import declared_settings, topic_names
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import Forbidden, InvalidRequest, KeyRefused, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import producer_id_in
from zbroker.protocol.frames import Frame
from zbroker.protocol.messages import GroupOffset, TopicPartitions, User
from zbroker.protocol.view_notes import is_view_note
from zbroker.shared.celery_layout import CONTROL, namespace_of_queue, shared_topic
from zbroker.shared.refused_topics import original_topic, refused_settings
from zbroker.shared.security.rights import (
    ADMIN,
    ANONYMOUS,
    Right,
    describable,
    forbidden,
    grants_of,
    may,
    may_subscribe,
    readable_part,
)
from zbroker.shared.topics import NOTIFY_FOLLOWED_SUFFIX, app_registry

Need = Right | Literal["known", "admin"]

REPORT_MS = 1000
"""Each user's refusals are logged at most so often."""
PATTERNS_MAX = 20
"""The most patterns in the subscription of a user who is no administrator. Each is compared with each right."""
REFUSED_OFFSETS_MAX = 10_000
_AUDITED_FIELDS = ("name", "topic", "group", "queue", "transactional_id", "node")
_ALWAYS_SENT = (
    ZBrokerError, messages.DeleteGroupReply, messages.DeclareQueueReply, messages.DeleteQueueReply,
    messages.AlterJobsReply, messages.EndTransactionReply, messages.AbortTransactionReply, messages.PurgeQueueReply,
    messages.RevokeTasksReply,
)  # fmt: skip


class Authorizer:
    """The rights of one node's clients.

    Attributes:
        revisions: how often the keys or rights of an existing user have changed. Subscriptions are checked again then.
        counts: audit events by name, including those that were not logged.
        throttle: slows the users that have a rate.
    """

    def __init__(self, settings: BrokerSettings, metadata: Callable[[], ClusterState], report: ReportEvent) -> None:
        self.revisions = 0
        self.counts: Counter[str] = Counter(refused=0, forbidden=0, changed=0)
        self.throttle = Throttle(settings.memory_max // 4)
        self._metadata, self._report = metadata, report
        self._administrators = dict.fromkeys(settings.cluster_keys, ADMIN)
        self._by_key = self._administrators
        self._users: dict[str, User] = {}
        self._log_limiter = LogLimiter(REPORT_MS)

    def on_metadata(self) -> bool:
        """Takes the committed users. Returns whether an existing one has changed."""
        before, self._users = self._users, self._metadata().users
        if self._users is before:
            return False
        self._by_key = {key: user for user in self._users.values() for key in user.keys} | self._administrators
        self.throttle.on_users(self._users)
        has_changed = any(self._users.get(name) != user for name, user in before.items())
        if has_changed:
            self.revisions += 1
        return has_changed

    def knows(self, key: str) -> bool:
        """Whether a public key may connect."""
        return key in self._by_key

    def user_of(self, key: str) -> User:
        """The user of a public key. Raises `KeyRefused`."""
        user = self._by_key.get(key)
        if user is None:
            raise KeyRefused(
                f"the key {key[:8]}… was removed; ask an administrator for a new one", reason="unknown_key"
            )
        return user

    def as_of_now(self, user: User) -> User:
        """The present rights of the user of a request that has waited."""
        return user if user is ADMIN or user is ANONYMOUS else self._users.get(user.name, User(name=user.name))

    # Audit ---

    def on_refused(self, address: str, key: str, now: int) -> None:
        """A connection was refused."""
        self._audit("refused", "", now, peer=address, key=key[:8])

    def on_forbidden(self, request: str, error: Forbidden, now: int) -> None:
        """A request was refused."""
        user, right, name = (error.details[fact] for fact in ("user", "right", "name"))
        self._audit("forbidden", user, now, user=user, request=request, right=right, object=name)

    def _audit(self, event: str, source: str, now: int, /, **facts: str) -> None:
        self.counts[event] += 1
        if self._log_limiter.admits(source, now):
            self._report(event, **facts)

    def _log_change(self, user: User, request: Any, response: Response) -> Response:
        if not isinstance(response, ZBrokerError) or response.outcome_unknown:
            if isinstance(request, messages.AlterUsers):
                names = [*map(_describe_user, request.users), *(f"{name} (removed)" for name in request.removed)]
            else:
                names = [getattr(request, field, None) or "" for field in _AUDITED_FIELDS]
            self.counts["changed"] += 1
            self._report(
                "changed", user=user.name, request=request.__struct_config__.tag,
                object=", ".join(filter(None, names))[:4000] or getattr(request, "topic_id", ""),
                outcome="outcome unknown" if isinstance(response, ZBrokerError) else "done",
            )  # fmt: skip
        return response

    # Checks ---

    def check_acting(self, key: str, now: int) -> None:
        """Raises unless a key may send requests for other users. Only the cluster's key may."""
        if not self._administrators:
            raise InvalidRequest("this cluster has no keys, and so no users; send the request without `as_user`")
        if key not in self._administrators:
            user = self.user_of(key).name
            error = Forbidden("only the cluster's key may act for a user", user=user, right="admin", name="as_user")
            self.on_forbidden("as_user", error, now)
            raise error

    def allows_subscription(self, key: str, subject: bytes, now: int) -> bool:
        """Whether a key may get the pushes whose subjects begin so."""
        user = self._by_key.get(key)
        if user is not None and not may_subscribe(user, subject):
            self.on_forbidden("subscribe", forbidden(user.name, "read", subject[:260].decode("latin-1")), now)
            return False
        return user is not None

    def authorize(self, key: str, request: Any, need: Need, batches: Sequence[Frame] = ()) -> Screen | None:
        """Checks a request, and may narrow it. Returns the function that its response has to pass through, if any.

        Raises:
            Forbidden, KeyRefused: the request is as it was.
        """
        user = self.user_of(key)
        self._check(user, request, need)
        if need == "write" and batches and not user.admin:
            self._check_producer(user, batches[0])
        refused = self._narrow(user, request) if need == "group" and not user.admin else []
        screen = (
            None
            if user is ADMIN or need in ("write", "manage", "admin")
            else partial(self._screen, key, request, need, refused)
        )
        if _is_management(request, need) and not self._reports_lag(request):
            return lambda response: self._log_change(user, request, screen(response) if screen else response)
        return screen

    def _reports_lag(self, request: Any) -> bool:
        """Returns whether a request is one of the commits that stream apps, views and `zbroker notify` keep making."""
        if not isinstance(request, messages.CommitOffsets):
            return False
        topics = self._metadata().topic_ids
        is_of_view = request.group in topics and any(is_view_note(one.metadata) for one in request.offsets)
        return is_of_view or app_registry(request.group) in topics or request.group.endswith(NOTIFY_FOLLOWED_SUFFIX)

    def _check(self, user: User, request: Any, need: Need) -> None:
        is_for_revoking = isinstance(request, messages.FindCoordinator | messages.RevokeTasks)
        if is_for_revoking and not getattr(request, "transactional_id", "") and self.may_command(user, request.queue):
            return
        if isinstance(request, messages.FindCoordinator) and request.queue and not may(user, "group", request.queue):
            raise forbidden(user.name, "group", request.queue)  # its answer tells whether the queue exists
        if user.admin:
            return
        transactional_id = getattr(request, "transaction", "") or getattr(request, "transactional_id", "")
        if transactional_id and not may(user, "group", transactional_id):
            raise forbidden(user.name, "group", transactional_id)
        if isinstance(request, messages.AddToTransaction):
            self._check_additions(user, request)
        for replaced in request.replaces if isinstance(request, messages.CreateTopic) else ():
            if not may(user, "manage", replaced):
                raise forbidden(user.name, "manage", replaced)
        if isinstance(request, messages.ReportOutcomes) and request.app and not may(user, "group", request.app):
            raise forbidden(user.name, "group", request.app)
        is_of_bridge = isinstance(request, messages.ReportOutcomes) and (request.drops or request.failures)
        if is_of_bridge and not request.parts and request.clock_lead is None and may(user, "read", request.topic):
            return  # a bridge out of a topic may have no right to write
        if isinstance(request, messages.CreateTopic) and self._is_for_refused_messages(user, request):
            return
        if need == "known" or hasattr(request, "transactional_id"):
            return
        if need == "admin":
            raise forbidden(user.name, need, request.__struct_config__.tag)
        if need == "group" and hasattr(request, "queue"):
            self.check_queue(user, request)
            return
        if need == "group":
            name, allowed = request.group, may(user, need, request.group)
        else:
            name = request.topic if hasattr(request, "topic") else request.name
            allowed = self._may_use(user, need, name, getattr(request, "topic_id", None))
            if not allowed and name and may(user, need, name):
                name = ""  # the id is that of another topic
        if not allowed:
            raise forbidden(user.name, need, name or "")

    def _is_for_refused_messages(self, user: User, request: messages.CreateTopic) -> bool:
        """Returns whether a request only creates the usual topic for what a topic of this writer refuses."""
        original = self._metadata().topic_by_name(original_topic(request.name))
        if original is None or original.name == request.name or original.name != original_topic(original.name):
            return False
        is_plain = not (request.restored_from or request.kafka_configs or request.ancestors or request.replaces)
        wanted = {name: str(value) for name, value in request.settings.items()}
        usual = [
            {name: str(value) for name, value in one.items()}
            for one in refused_settings(original.settings.to_strings())
        ]
        return is_plain and may(user, "write", original.name) and wanted in usual

    def may_command(self, user: User, queue: str) -> bool:
        """Returns whether a user may send commands to the Celery workers of a queue, and so may revoke its tasks."""
        namespace = namespace_of_queue(queue, self._metadata().topic_ids)
        return namespace is not None and may(user, "write", shared_topic(namespace, CONTROL))

    def _check_producer(self, user: User, batch: Frame) -> None:
        """Raises `Forbidden` for a batch that would pass for a batch of the MQTT server."""
        reserved = self._metadata().reserved_producer_id
        if reserved is not None and producer_id_in(batch) == reserved:
            raise Forbidden(
                f"user {user.name} may not write with the producer id of the MQTT server; get an id with the request "
                "init_producer_id",
                user=user.name, right="admin", name="producer_id",
            )  # fmt: skip

    def _check_additions(self, user: User, request: messages.AddToTransaction) -> None:
        """A transaction leaves a marker in all that is added to it."""
        for one in request.partitions:
            if not self._may_use(user, "write", one.topic, one.topic_id):
                raise forbidden(user.name, "write", "" if may(user, "write", one.topic) else one.topic)
        for group in request.groups:
            if not may(user, "group", group):
                raise forbidden(user.name, "group", group)

    def check_queue(self, user: User, request: Any) -> None:
        """Checks the rights on a queue's name, and on those of its topics that a request bears on.

        They are the topics that it names, or else all. A hold can fill a disk, and ending one can lose jobs. So every
        change of a queue that holds, before or after it, takes `manage`.

        Raises:
            Forbidden, InvalidSetting: a right is missing, or the settings of a declaration cannot be read.
        """
        if user.admin:
            return
        if not may(user, "group", request.queue):
            raise forbidden(user.name, "group", request.queue)
        state = self._metadata()
        queue = state.queues.get(request.queue)
        present = topic_names(state, queue)
        named = getattr(request, "removed_topics", []) or getattr(request, "topics", [])
        read = named or present
        manage: list[str] = []
        holds = queue is not None and queue.settings.holds
        if isinstance(request, messages.DeclareQueue) and request.removed_topics:
            manage = named * holds
        elif isinstance(request, messages.DeclareQueue):
            settings = declared_settings(queue, request)
            changed = sorted({*named} - {*present}) + present * (queue is not None and settings != queue.settings)
            read, manage = read + changed, changed * (holds or settings.holds)
        elif isinstance(request, messages.DeleteQueue):
            manage = present * holds
        elif isinstance(request, messages.AlterJobs) and request.action == "restore":
            manage = present
        needs: dict[Right, list[str]] = {"read": read, "manage": manage}
        for right, names in needs.items():
            for name in names:
                if not may(user, right, name):
                    raise forbidden(user.name, right, name if name in named or describable(user)(name) else "")

    def _may_use(self, user: User, right: Right, name: str | None, topic_id: str | None) -> bool:
        """Whether a user has a right on the topic with the name and on that with the id. Handlers go by either."""
        by_id = self._metadata().topics.get(topic_id or "")
        if by_id is not None and by_id.name != name and not may(user, right, by_id.name):
            return False
        return may(user, right, name) if name else by_id is not None

    def _may_read(self, user: User, one: GroupOffset | TopicPartitions) -> bool:
        return self._may_use(user, "read", one.topic, one.topic_id)

    def _narrow(self, user: User, request: Any) -> list[GroupOffset]:
        """Takes the topics that a user may not read out of a group's request. Returns the offsets that it took out."""
        refused = []
        if isinstance(request, messages.GroupHeartbeat):
            request.subscribed_topics = _readable_subscription(user, request.subscribed_topics)
        elif isinstance(request, messages.CommitOffsets):
            refused = [replace(one, error=Forbidden.code) for one in request.offsets if not self._may_read(user, one)]
            request.offsets = [one for one in request.offsets if self._may_read(user, one)]
        elif isinstance(request, messages.FetchOffsets) and request.partitions is not None:
            others = [one for one in request.partitions if not self._may_read(user, one)]
            if sum(len(one.partitions) for one in others) > REFUSED_OFFSETS_MAX:
                raise forbidden(user.name, "read", others[0].topic)
            refused = [
                GroupOffset(topic=one.topic, topic_id=one.topic_id, partition=number, error=Forbidden.code)
                for one in others
                for number in one.partitions
            ]
            request.partitions = [one for one in request.partitions if self._may_read(user, one)]
        return refused

    def _screen(self, key: str, request: Any, need: Need, refused: list[GroupOffset], response: Response) -> Response:
        """A response as its user may see it now. A change that was made is confirmed in any case."""
        if isinstance(response, messages.CommitOffsetsReply):
            return replace(response, refused=response.refused + refused)
        if isinstance(response, _ALWAYS_SENT):
            return response
        try:
            user = self.user_of(key)
            self._check(user, request, need)
        except ZBrokerError as error:
            return error
        return response if user.admin and not refused else self._filter(user, response, refused)

    def _filter(self, user: User, reply: messages.Reply, refused: list[GroupOffset]) -> Response:
        def readable(items: list[Any]) -> list[Any]:
            return [one for one in items if self._may_read(user, one)]

        match reply:
            case messages.ListGroupsReply():
                return replace(reply, groups=[one for one in reply.groups if may(user, "group", one.group)])
            case messages.FetchOffsetsReply():
                offsets = readable(reply.offsets) + refused
                return replace(reply, offsets=offsets, pending=readable(reply.pending), expired=readable(reply.expired))
            case messages.ListTransactionsReply():
                own = [one for one in reply.transactions if may(user, "group", one.transactional_id)]
                return replace(reply, transactions=own)
            case messages.DescribeTransactionReply(transaction=found):
                partitions = [one for one in found.partitions if describable(user)(one.topic)]
                groups = [name for name in found.groups if may(user, "group", name)]
                return replace(reply, transaction=replace(found, partitions=partitions, groups=groups))
            case messages.DescribeGroupReply():
                members = [
                    replace(
                        one, subscribed_topics=[name for name in one.subscribed_topics if may(user, "read", name)],
                        assignment=readable(one.assignment), target=readable(one.target),
                    )
                    for one in reply.members
                ]  # fmt: skip
                offsets = readable(reply.offsets)
                return replace(reply, members=members, offsets=offsets, hides_offsets=len(offsets) < len(reply.offsets))
            case messages.WorkReply(held_back=messages.QueueCursor(topic=held)) if not may(user, "read", held):
                return replace(reply, held_back=None)  # such a reply has no jobs
            case messages.WorkReply() | messages.ListJobsReply():
                if not all(may(user, "read", topic) for topic in {job.topic for job in reply.jobs}):
                    return forbidden(user.name, "read", "")  # the topic has left the queue since
            case messages.GroupHeartbeatReply(assignment=list() as assigned):
                if any(one.topic and not self._may_read(user, one) for one in assigned):
                    return forbidden(user.name, "read", "")  # the member has subscribed with rights that it has lost
        return reply


def _describe_user(user: User) -> str:
    logins = [f"key {key[:8]}" for key in user.keys] + ["password"] * bool(user.password_hash)
    return f"{user.name} ({', '.join([*grants_of(user), *logins])})"


def _readable_subscription(user: User, topics: list[str]) -> list[str]:
    if topics == [messages.NO_TOPICS]:
        return topics
    if sum("*" in topic for topic in topics) > PATTERNS_MAX:
        raise InvalidRequest(f"a subscription has at most {PATTERNS_MAX} patterns")
    found: dict[str, None] = {}
    for topic in topics:
        readable = readable_part(user, topic) if "*" in topic else [topic] * may(user, "read", topic)
        if not readable:
            raise forbidden(user.name, "read", "".join(topic.partition("*")[:2]))
        found |= dict.fromkeys(readable)
    return list(found)


def _is_management(request: Any, need: Need) -> bool:
    if need == "group":
        changes = messages.DeleteGroup | messages.DeclareQueue | messages.DeleteQueue | messages.AlterJobs
        if isinstance(request, messages.CommitOffsets):
            return not (request.member_id or request.transaction)
        if isinstance(request, messages.PurgeQueue):
            return bool(request.ticket)
        return isinstance(request, changes | messages.AbortTransaction)
    questions = messages.DescribeUsers | messages.ValidateTopic | messages.ValidateMoves | messages.DescribeServices
    is_change = need in ("manage", "admin") and not isinstance(request, questions | messages.PauseCommits)
    return is_change and getattr(request, "accept", True)
