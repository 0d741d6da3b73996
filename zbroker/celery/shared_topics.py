"""Creates and reads the three *shared topics*, which carry the messages of all of Celery's temporary queues.

Celery declares temporary queues for commands, replies and events. They have no topics of their own. Instead, a process
has a thread for each shared topic that its temporary queues need, which picks out their messages. There is one topic
for each type of AMQP exchange, so that no worker has to read the events or the results of all others. A record's key
names the message's exchange and routing key, so that a reader need not decode the messages of others.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from zbroker.celery.options import Options
from zbroker.client.admin.admin import Admin
from zbroker.client.consumer.consumer import Consumer
from zbroker.client.task_clients import check_topic
from zbroker.errors import ClientClosed, DataDamaged, InvalidRecord, TopicChanged, UnknownTopic, ZBrokerError
from zbroker.shared.celery_layout import CONTROL, EVENTS, REPLIES, SETTINGS

KINDS = {"fanout": CONTROL, "direct": REPLIES, "topic": EVENTS}
"""The shared topic for each type of exchange."""
_PAUSE_SECONDS = 1.0

log = logging.getLogger("zbroker.celery")


def record_key(exchange: str, routing_key: str) -> bytes:
    """Returns the key of a message's record."""
    return f"{exchange}\0{routing_key}".encode()


def make_shared_topic(admin: Admin, topic: str) -> None:
    """Makes a shared topic unless it is there, so that its users then need no right to manage it."""
    try:
        check_topic(admin, topic)
    except UnknownTopic:
        admin.create_topics([topic], partitions=1, replicas=None, exist_ok=True, **SETTINGS)


class Reader:
    """Reads a shared topic in a thread, and outlasts every error.

    Args:
        on_message: gets the topic, the exchange, the routing key and the message.
        make_topic: makes the topic again after it was deleted.
    """

    def __init__(
        self,
        options: Options,
        topic: str,
        offset: int,
        on_message: Callable[[str, str, str, bytes], None],
        make_topic: Callable[[], None],
    ) -> None:
        self._topic = topic
        self._on_message = on_message
        self._make_topic = make_topic
        self._stopped = threading.Event()
        self._logged = ""
        self._consumer: Consumer[bytes] = Consumer(
            options.servers, topic, start={(topic, 0): offset}, on_out_of_range="earliest", key=options.key,
            client_id=f"zbroker-{topic}",
        )  # fmt: skip
        threading.Thread(target=self._run, name=f"zbroker-{topic}-reader", daemon=True).start()

    def stop(self) -> None:
        """Ends the thread soon."""
        self._stopped.set()
        self._consumer.wakeup()

    def _run(self) -> None:
        with self._consumer:
            while not self._stopped.is_set():
                try:
                    self._read()
                except ClientClosed:  # the program ends
                    return
                except ZBrokerError as error:
                    self._recover(error)

    def _read(self) -> None:
        for record in self._consumer.poll(timeout=None):
            self._logged = ""
            exchange, _, routing_key = (record.key or b"").decode(errors="replace").partition("\0")
            if record.value is not None and not self._stopped.is_set():
                self._on_message(self._topic, exchange, routing_key, record.value)

    def _recover(self, error: ZBrokerError) -> None:
        if isinstance(error, TopicChanged):
            return  # the next poll reads the new topic from its start
        if isinstance(error, DataDamaged | InvalidRecord):
            log.error("skipping messages of %s: %s", self._topic, error)
            self._consumer.skip_damaged()
            return
        problem = f"cannot read {self._topic} ({error}); trying on"
        if isinstance(error, UnknownTopic):
            try:
                self._make_topic()
                problem = f"{self._topic} was deleted with its messages, and is made again"
            except ZBrokerError as refusal:
                problem = f"{self._topic} was deleted, and cannot be made again ({refusal}); trying on"
        if problem != self._logged:
            self._logged = problem
            log.warning("%s", problem)
        self._stopped.wait(_PAUSE_SECONDS)
