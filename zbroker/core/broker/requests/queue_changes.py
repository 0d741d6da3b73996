"""Handles clients' requests to declare or delete a queue, and to list the queues of Celery's tasks.

The controller decides changes, but the node that a client asks checks the user's rights, and these depend on the
queue's present topics and settings. So the node first brings its metadata up to date. It then checks the rights, and
tries the controller's decision on its own metadata. A declaration that changes nothing, as when a worker starts again,
is answered without a further request to the controller.

A queue with `start=latest` begins at the ends of its topics. Its declaration is answered only once the coordinator has
stored these ends, since a record that is sent before then would not become a job.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from zbroker.core.broker.cluster.controller_channel import ControllerChannel
from zbroker.core.broker.cluster.controller_service import ControllerResult, ControllerService
from zbroker.core.broker.interfaces import RequestContext, SendReply
from zbroker.core.broker.partitions.retention_floors import RetentionFloors
from zbroker.core.broker.requests.admin_handler import CONTROLLER_TIMEOUT_MS, AdminHandler
from zbroker.core.broker.requests.authorizer import Authorizer
from zbroker.core.metadata.controller import queues
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.errors import NotReady, ZBrokerError
from zbroker.protocol.messages import DeclareQueue, DeclareQueueReply, DeleteQueue, ListTaskQueues, ListTaskQueuesReply
from zbroker.protocol.peer_messages import ControllerRequest
from zbroker.shared.celery_layout import namespace_of_queue
from zbroker.shared.security.rights import describable, may


class QueueChanges:
    """Takes one node's clients' changes of queues to the controller."""

    def __init__(
        self,
        quorum: MetadataQuorum,
        controller: ControllerService,
        controller_channel: ControllerChannel,
        admin: AdminHandler,
        *,
        authorizer: Authorizer,
        floors: RetentionFloors,
        reply: SendReply,
    ) -> None:
        self._quorum = quorum
        self._controller = controller
        self._controller_channel = controller_channel
        self._admin = admin
        self._authorizer = authorizer
        self._floors = floors
        self._reply = reply

    def handle(self, to: RequestContext, request: DeclareQueue | DeleteQueue, now: int, wall: int) -> None:
        """Answers once the change holds here."""

        def change() -> None:
            state = self._quorum.cluster_state
            self._authorizer.check_queue(self._authorizer.as_of_now(to.principal), request)
            records = self._controller.decisions[type(request)](state, "", request)
            if isinstance(request, DeleteQueue):
                self._admin.change_cluster(to, request, now, wall)
            elif not records:
                self._answer(to, request, now)
            else:
                self._ask(to, request, partial(self._answer, to, request, now), now)

        self._controller_channel.when_caught_up(partial(self._go_on, to, change), now)

    def list_task_queues(self, to: RequestContext, request: ListTaskQueues, now: int, _wall: int) -> None:
        """Answers once the metadata have the queue of every task that was sent before."""

        def answer() -> None:
            state, user = self._quorum.cluster_state, self._authorizer.as_of_now(to.principal)
            names = [
                name
                for name in state.queues
                if namespace_of_queue(name, state.topic_ids) == request.namespace
                and (may(user, "group", name) or self._authorizer.may_command(user, name))
            ]
            self._reply(to, ListTaskQueuesReply(queues=sorted(names)))

        self._controller_channel.when_caught_up(partial(self._go_on, to, answer), now)

    def _ask(self, to: RequestContext, request: ControllerRequest, then: Callable[[], None], now: int) -> None:
        def decided(result: ControllerResult) -> None:
            self._go_on(to, then, result.error)

        self._controller_channel.ask(
            request, decided, now, timeout=CONTROLLER_TIMEOUT_MS, spares_reserve=not to.principal.admin
        )

    def _go_on(self, to: RequestContext, step: Callable[[], None], error: ZBrokerError | None) -> None:
        """Takes the next step of a request, unless the last one has failed."""
        try:
            if error is not None:
                raise error
            step()
        except ZBrokerError as refusal:
            self._reply(to, refusal)

    def _answer(self, to: RequestContext, request: DeclareQueue | DeleteQueue, now: int) -> None:
        """Waits for the cursors that start at a partition's end: a record sent before they are set would be no job."""
        state = self._quorum.cluster_state
        queue = queues.find_queue(state, request.queue)
        described = queues.describe_queue(state, queue, describable(to.principal))
        reply = DeclareQueueReply(queue=described, warnings=queues.warnings_of(state, described))
        late = NotReady(
            f"queue {queue.name!r} is declared, and has yet to learn where its topics end; declare it again",
            outcome_unknown=True,
        )
        topic_ids = [state.topic_ids.get(name, "") for name in getattr(request, "topics", ())]
        self._floors.when_started(
            queue, topic_ids, lambda is_started: self._reply(to, reply if is_started else late),
            now + CONTROLLER_TIMEOUT_MS,
        )  # fmt: skip
