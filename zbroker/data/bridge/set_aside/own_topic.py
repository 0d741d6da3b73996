"""Provides the topic for errors of a running SQL bridge that has no `--errors-to`.

The topic is created at the first *misfit*, which is a record that makes no row of the table. Without this topic, one
device's record would keep all other devices' records out of the table. A bridge with `--until-end` or `--until` stops
at a misfit instead, because its caller is there to see the error.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.topic_patterns import matches
from zbroker.data.bridge.endpoint import BridgeError, BridgeRun
from zbroker.data.bridge.inbound.topic_writer import describe_for_writing
from zbroker.data.bridge.settings import BridgeSettings
from zbroker.errors import Forbidden, InvalidTopic, TopicExists, UnknownTopic
from zbroker.shared.topics import BRIDGE_ERRORS_PREFIX

SIZE_MAX = "1GiB"
"""No record expires before it is retried, but a faulty device must not fill the disk."""


def own_topic(settings: BridgeSettings) -> str | None:
    """Returns the name of a bridge's own topic for errors, or None if its sink is no table."""
    return f"{BRIDGE_ERRORS_PREFIX}{settings.group}" if settings.sink.kind == "sql" else None


def use_own_topic(job: BridgeRun, admin: BatchClient, misfit: str) -> None:
    """Makes the bridge's own topic its `--errors-to`. Raises `BridgeError` if the bridge has to stop at the misfit."""
    settings = job.settings
    name = own_topic(settings)
    problem = f"{misfit}; set such records aside with --errors-to TOPIC"
    if name is None or settings.has_end or matches([settings.source.address], name):
        raise BridgeError(problem)
    try:
        _provide(admin, name)
    except Forbidden:
        raise BridgeError(f"{problem}, or give the bridge's user the rights write and manage on {name}") from None
    except InvalidTopic:
        raise BridgeError(problem) from None
    job.settings = replace(settings, errors_to=name)


def find_own_topic(job: BridgeRun, admin: BatchClient) -> None:
    """Makes the bridge's own topic its `--errors-to` for a retry, if the bridge can have written to that topic."""
    name = own_topic(job.settings)
    with contextlib.suppress(UnknownTopic, InvalidTopic, Forbidden):
        describe_for_writing(admin, str(name))
        job.settings = replace(job.settings, errors_to=name)


def _provide(admin: BatchClient, name: str) -> None:
    try:
        describe_for_writing(admin, name)
    except UnknownTopic:
        with contextlib.suppress(TopicExists):
            admin.create_topic(name, 1, retention="forever", retention_size=SIZE_MAX)
