"""Implements Kombu's `Channel`, through which Celery declares queues, and sends, receives and acknowledges messages.

Kombu is Celery's messaging library, and its methods are those of AMQP. A durable queue becomes a *work queue*, a queue
of zbroker whose jobs are the messages. A temporary queue, as for commands and replies, becomes a *mailbox* in this
process's memory. Exchanges and bindings exist only in this process.

A channel owns its consumers, and the messages that Celery has got and not yet *settled* (acknowledged or rejected).
Celery's prefetch count limits these. Acknowledging finishes the job, rejecting makes it dead or retries it, and closing
the channel releases it. Celery's loop calls `ask` to request jobs, and `deliver` to get one message.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import threading
from collections.abc import Callable
from functools import partial
from math import inf
from time import monotonic
from typing import Any, NamedTuple

from kombu.transport import base, virtual
from kombu.utils.json import loads
from kombu.utils.uuid import uuid

from zbroker.base.lease_limit import LEASES_MAX
from zbroker.celery.failures import connection_errors
from zbroker.celery.mailboxes import Binding, Mailbox
from zbroker.celery.namespace import Namespace
from zbroker.celery.refusals import check_durable_queue, check_exchange
from zbroker.celery.revocations import Repeater, note_if_revoked
from zbroker.celery.routes import publish
from zbroker.celery.shared_topics import KINDS
from zbroker.celery.source import Source
from zbroker.client.worker.job import Job, error_text
from zbroker.errors import UnknownQueue
from zbroker.shared.celery_layout import REPLIES

_MALFORMED = (ValueError, TypeError, KeyError, AttributeError, RecursionError)
_RESULTS_QUEUE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_RESULTS_EXPIRE_MS = 86_400_000
"""The default of Celery's `result_expires`."""

log = logging.getLogger("zbroker.celery")


class _Consumer(NamedTuple):
    queue: str
    no_ack: bool
    callback: Callable[[Any], object]
    mailbox: Mailbox | None


class _Letter(NamedTuple):
    """A message out of a mailbox."""

    mailbox: Mailbox
    value: bytes


class Channel(virtual.Channel):  # type: ignore[misc]
    """One of Kombu's channels, with its consumers and its unsettled messages."""

    do_restore = False  # `close` gives the messages back

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self._namespace: Namespace = connection._namespace
        self._wake: Callable[[], None] = connection._wake
        self._pid = os.getpid()
        self._consumer_order: dict[str, _Consumer] = {}
        """The consumers by their tags, with the one that was served last at the end."""
        self._sources: dict[str, Source] = {}
        self._held: dict[str, Job[bytes] | _Letter] = {}
        self._repeater = Repeater(self._namespace)

    def _mailbox(self, queue: str) -> Mailbox | None:
        return self._namespace.process.mailboxes.get(queue)

    # Declaring ---

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        """Returns a queue's arguments with its options, such as `max_priority`."""
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def exchange_declare(self, exchange: str | None = None, type: str = "direct", *more: Any, **options: Any) -> None:  # noqa: A002
        """Declares an exchange in this process."""
        check_exchange(exchange or "", type or "direct")
        super().exchange_declare(exchange, type, *more, **options)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Makes a work queue or a mailbox. Only a passive declaration counts the messages."""
        queue = queue or f"amq.gen-{uuid()}"
        if passive:
            return super().queue_declare(queue, passive=True)
        namespace, arguments = self._namespace, options.get("arguments") or {}
        if options.get("exclusive") or options.get("auto_delete"):
            mailbox = namespace.process.mailboxes.declare(queue, (arguments.get("x-expires") or inf) / 1000)
            if not options.get("exclusive") and not mailbox.bindings:
                namespace.process.bind(mailbox, self._binding("", queue))  # `rpc://` addresses it by its name
        else:
            check_durable_queue(queue, arguments)
            namespace.add_queue(queue, arguments.get("x-max-priority"))
            namespace.process.make_queue(namespace.topics(queue))
        return virtual.base.queue_declare_ok_t(queue, 0, 0)

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **options: Any
    ) -> None:
        """Binds a queue in this process."""
        mailbox = self._mailbox(queue)
        if mailbox is None:
            super().queue_bind(queue, exchange, routing_key, arguments, **options)
            return
        self._namespace.process.bind(mailbox, self._binding(exchange or "", routing_key))
        if self.typeof(exchange).type == "fanout":  # or a worker with a `Broadcast` queue would read all results
            self._namespace.process.unbind(mailbox, self._binding("", queue))

    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **options: Any
    ) -> None:
        """Unbinds a queue in this process."""
        mailbox = self._mailbox(queue)
        if mailbox is None:
            super().queue_unbind(queue, exchange, routing_key, arguments, **options)
        else:
            self._namespace.process.unbind(mailbox, self._binding(exchange or "", routing_key))

    def _binding(self, exchange: str, routing_key: str) -> Binding:
        kind = self.typeof(exchange)
        topic = self._namespace.shared_topic(KINDS[kind.type])
        if kind.type == "direct":
            return Binding(topic, exchange, routing_key)
        return Binding(topic, exchange, pattern=kind.key_to_pattern(routing_key) if kind.type == "topic" else "")

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_options: Any) -> None:  # noqa: ARG002
        """Deletes a mailbox, or purges a work queue. A work queue that was made anew would repeat its old tasks."""
        if if_empty and self._size(queue):
            return
        mailbox = self._mailbox(queue)
        if mailbox is not None:
            self._namespace.process.delete(mailbox)
            return
        for exchange, routing_key, arguments in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, exchange, routing_key, arguments)
        if not if_empty:
            self._purge(queue)

    def after_reply_message_received(self, queue: str) -> None:
        """Deletes the mailbox for the answers to a command, if it is still there."""
        if (mailbox := self._mailbox(queue)) is not None:
            self._namespace.process.delete(mailbox)

    def _waiting(self, queue: str) -> int | None:
        """Returns how many messages wait in a queue; None if there is no such queue."""
        if (mailbox := self._mailbox(queue)) is not None:
            return len(mailbox)
        with self._namespace.process.admin() as admin, contextlib.suppress(UnknownQueue):
            return admin.describe_queue(self._namespace.queue_name(queue)).waiting
        return None

    def _has_queue(self, queue: str, **_options: Any) -> bool:
        return self._waiting(queue) is not None

    def _size(self, queue: str) -> int:
        return self._waiting(queue) or 0

    def _purge(self, queue: str) -> int:
        if (mailbox := self._mailbox(queue)) is not None:
            return mailbox.clear()
        with self._namespace.process.admin() as admin, contextlib.suppress(UnknownQueue):
            return admin.purge_queue(self._namespace.queue_name(queue))
        return 0

    # Sending ---

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **_options: Any) -> None:
        """Sends a message; see `publish`."""
        self._inplace_augment_message(message, exchange, routing_key)
        publish(self, self._namespace, message, exchange or "", routing_key or "")

    # Receiving ---

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], object], consumer_tag: str, **_options: Any
    ) -> None:
        """Starts a consumer."""
        is_declared = queue in self._namespace.priorities or self._mailbox(queue) is not None
        if not is_declared and _RESULTS_QUEUE.fullmatch(queue):
            # Inside a task, `rpc://` does not declare its queue, which must not become a topic.
            self.queue_declare(queue, auto_delete=True, arguments={"x-expires": _RESULTS_EXPIRE_MS})
        mailbox = self._mailbox(queue)
        if mailbox is None:
            self._source(queue)
        else:
            mailbox.consumers[consumer_tag] = self._wake
        self._consumer_order[consumer_tag] = _Consumer(queue, no_ack, callback, mailbox)
        self._wake()

    def basic_cancel(self, consumer_tag: str) -> None:
        """Ends a consumer. Its worker stays, to renew the leases of tasks that still run."""
        consumer = self._consumer_order.pop(consumer_tag, None)
        if consumer is None or self._pid != os.getpid():
            return
        mailbox = consumer.mailbox
        if mailbox is None:
            self._sources[consumer.queue].give_back()
            return
        mailbox.consumers.pop(consumer_tag, None)
        mailbox.used_at = monotonic()
        # `rpc://` cancels its consumer after each result, although other results are still to come.
        is_for_results = mailbox.bindings == {Binding(self._namespace.shared_topic(REPLIES), "", mailbox.name)}
        if not mailbox.consumers and not is_for_results:
            self._namespace.process.delete(mailbox)

    def basic_get(self, queue: str, no_ack: bool = False, **_options: Any) -> Any:
        """Returns a message if the queue has one now."""
        mailbox = self._mailbox(queue)
        with connection_errors():
            take = self._source(queue).fetch if mailbox is None else partial(_take_letter, mailbox)
            return self._next_message(take, no_ack)

    def _source(self, queue: str) -> Source:
        if queue not in self._sources:
            topics = self._namespace.topics(queue)
            self._sources[queue] = Source(topics[0], partial(self._namespace.process.open_worker, topics), self._wake)
        return self._sources[queue]

    def _room(self) -> int:
        """Returns how many more messages Celery's prefetch count allows."""
        limit: int = self.qos.prefetch_count
        return max(0, limit - len(self._held)) if limit else LEASES_MAX

    def deliver(self) -> bool:
        """Gives Celery one message, and returns whether there was one. The queues take turns."""
        has_room = self._room() > 0
        for tag, consumer in list(self._consumer_order.items()):
            if not (has_room or consumer.no_ack):
                continue
            mailbox = consumer.mailbox
            take = self._sources[consumer.queue].take if mailbox is None else partial(_take_letter, mailbox)
            if (message := self._next_message(take, consumer.no_ack)) is not None:
                if self._consumer_order.pop(tag, None) is not None:
                    self._consumer_order[tag] = consumer
                consumer.callback(message)
                if mailbox is not None:
                    self._repeater.hear(message)
                return True
        return False

    def has_messages(self) -> bool:
        """Returns whether messages have arrived that Celery has not got yet."""
        mailboxes = [each.mailbox for each in list(self._consumer_order.values()) if each.mailbox is not None]
        return any(map(len, self._sources.values())) or any(map(len, mailboxes))

    def ask(self) -> float:
        """Asks each work queue for as many jobs as Celery has room for; returns when to call again at the latest."""
        self._repeater.repeat()
        sources = [self._sources[each.queue] for each in list(self._consumer_order.values()) if each.mailbox is None]
        if not sources:
            return inf
        room = self._room()
        if not room:
            for source in sources:
                if monotonic() >= source.surplus_at:
                    source.give_back()
        wanted = max(0, room - sum([len(source) for source in sources]))
        for source in sources:
            source.ask(wanted)
        return inf if room else min([source.surplus_at for source in sources])

    def _next_message(self, take: Callable[[], Job[bytes] | _Letter | None], no_ack: bool) -> Any:
        while (taken := take()) is not None:
            try:
                message = self._decode(taken)
            except _MALFORMED as error:
                reason = f"it is not a Celery message: {error_text(error)}"
                if isinstance(taken, Job):
                    log.error("%r is rejected: %s", taken, reason)
                    taken.reject(reason)
                else:
                    log.error("a message for %r is dropped: %s", taken.mailbox.name, reason)
                continue
            if not no_ack:
                self._held[message.delivery_tag] = taken
            elif isinstance(taken, Job):
                taken.ack()
            return message
        return None

    def _decode(self, taken: Job[bytes] | _Letter) -> Any:
        raw = loads(taken.value)
        properties = raw["properties"]
        properties["delivery_tag"] = self._next_delivery_tag()  # a job that has lost its lease may come here again
        properties["delivery_info"]["redelivered"] = isinstance(taken, Job) and taken.attempt > 1
        if not isinstance(raw.get("headers") or {}, dict):
            raise TypeError("expected a map as `headers`")
        if isinstance(taken, Job):
            note_if_revoked(taken, raw.get("headers") or {})
        return self.Message(raw, channel=self)

    # Settling ---

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        """Sets how many unsettled messages Celery may have."""
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        self._wake()

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Acknowledges a message, and with `multiple` all before it."""
        was_full = not self._room()
        tags = list(self._held) if multiple and delivery_tag in self._held else [delivery_tag]
        for tag in tags[: tags.index(delivery_tag) + 1]:
            if isinstance(job := self._held.pop(tag, None), Job):
                job.ack()
        # Otherwise jobs are being asked for already. Beside another thread, the loop may have filled up meanwhile.
        if was_full or threading.current_thread() is not threading.main_thread():
            self._wake()

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Rejects a message. A requeue uses an attempt: the task is marked as redelivered, and cannot loop."""
        taken = self._held.pop(delivery_tag, None)
        reason = "Celery has rejected it; the worker's log says why"
        if isinstance(taken, Job) and requeue:
            taken.retry(0, reason)
        elif isinstance(taken, Job):
            taken.reject(reason)
        elif taken is not None and requeue:
            taken.mailbox.put(taken.value, first=True)
        self._wake()

    def basic_recover(self, requeue: bool = False) -> None:  # noqa: ARG002
        """Gives all unsettled messages back to their queues."""
        while self._held:
            _, taken = self._held.popitem()
            if isinstance(taken, Job):
                taken.release()
            else:
                taken.mailbox.put(taken.value, first=True)

    def close(self) -> None:
        """Gives the unsettled messages back, and leaves the queues. A forked child leaves that to its parent."""
        if not self.closed and self._pid == os.getpid():
            for tag in list(self._consumer_order):
                self.basic_cancel(tag)
            self.basic_recover()
            while self._sources:
                _, source = self._sources.popitem()
                source.close()
        super().close()


def _take_letter(mailbox: Mailbox) -> _Letter | None:
    value = mailbox.take()
    return None if value is None else _Letter(mailbox, value)
