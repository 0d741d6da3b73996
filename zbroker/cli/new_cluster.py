"""Adds a remark to the error for a missing topic if the cluster is new: restore a backup before creating topics.

Somebody who has lost a cluster would otherwise follow the error's advice, and the new topic would be in the way of the
restore.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from time import monotonic
from typing import TYPE_CHECKING

import click

from zbroker.cli.errors import error_sentence
from zbroker.errors import UnknownTopic, ZBrokerError

if TYPE_CHECKING:
    from zbroker.shared.security.keys import KeyOption

LOOK_TIMEOUT_S = 2.0
LOOK_EVERY_S = 5.0


def with_restore_first(advice: str, servers: str | None, key: KeyOption = None) -> str:
    """Returns advice to create a topic, followed by the remark if the cluster has no topics of its users."""
    # These load the socket library, which would slow down `--help`.
    from zbroker.client.admin.batch_client import BatchClient
    from zbroker.shared.security.rights import ADMIN
    from zbroker.shared.topics import RESTORE_FIRST, is_unused

    try:
        with BatchClient(servers, LOOK_TIMEOUT_S, key=key) as client:
            cluster = client.metadata()
    except ZBrokerError:
        return advice
    sees_all = cluster.user in ("", ADMIN.name)
    return f"{advice}. {RESTORE_FIRST}" if sees_all and is_unused(one.name for one in cluster.topics) else advice


def explainer(servers: str | None, key: KeyOption) -> Callable[[Exception], str]:
    """Returns `error_sentence` with the remark, for a command that logs its errors and keeps trying."""
    # Such a command explains the same error again and again, which must not cost a connection each time.
    # But a restore may happen meanwhile.
    with_remark = functools.lru_cache(lambda sentence, _period: with_restore_first(sentence, servers, key))

    def explain(error: Exception) -> str:
        sentence = error_sentence(error)
        return with_remark(sentence, monotonic() // LOOK_EVERY_S) if isinstance(error, UnknownTopic) else sentence

    return explain


@contextlib.contextmanager
def advising_restore_first(servers: str) -> Iterator[None]:
    """Adds the remark to an `UnknownTopic` of the block, and to a `ClickException` that was raised from one."""
    try:
        yield
    except UnknownTopic as error:
        raise click.ClickException(with_restore_first(error_sentence(error), servers)) from error
    except click.ClickException as error:
        if not isinstance(error.__cause__, UnknownTopic):
            raise
        raise click.ClickException(with_restore_first(error.message, servers)) from error
