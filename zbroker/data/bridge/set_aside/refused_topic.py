"""Opens the topic that keeps what a bridge's sink topic refuses, and creates it at the first such message."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Future

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.topic_patterns import matches
from zbroker.data.bridge.endpoint import RETRY_S
from zbroker.errors import InvalidSetting, TopicExists, UnknownTopic, ZBrokerError
from zbroker.protocol.messages import Topic
from zbroker.shared.refused_topics import original_topic, refused_settings, refused_topic
from zbroker.shared.topics import check_name


def provide_refused_topic(admin: BatchClient, sink: str) -> Topic:
    """Returns the topic for a topic's refused messages, and creates it if it is missing."""
    name = check_name(refused_topic(sink))
    with contextlib.suppress(UnknownTopic):
        return find_topic(admin, name)
    choices = refused_settings(find_topic(admin, sink).settings)
    for settings in choices:
        try:
            with contextlib.suppress(TopicExists):
                admin.create_topic(name, **settings)  # type: ignore[arg-type]
            break
        except InvalidSetting:
            if settings is choices[-1]:
                raise
    return find_topic(admin, name)


def provide_in_background(connect: Callable[[], BatchClient], sink: str, given_up: threading.Event) -> Future[Topic]:
    """Does what `provide_refused_topic` does, through any outage. The source goes on meanwhile."""
    provided: Future[Topic] = Future()

    def provide(admin: BatchClient) -> Topic:
        while True:
            try:
                return provide_refused_topic(admin, sink)
            except ZBrokerError as error:
                if not error.retriable or given_up.wait(RETRY_S):
                    raise

    def run() -> None:
        try:
            with connect() as admin:
                topic = provide(admin)
        except Exception as error:
            provided.set_exception(error)
        else:
            provided.set_result(topic)

    threading.Thread(target=run, name="zbroker-bridge-refused", daemon=True).start()
    return provided


def find_refused_topics(admin: BatchClient, sink: str) -> list[str]:
    """Returns the existing topics with the refused messages of a sink, whose name may have `{topic}`."""
    pattern = sink.replace("{topic}", "*")
    names = (topic.name for topic in admin.topics())
    return [name for name in names if name != original_topic(name) and matches([pattern], original_topic(name))]
