"""Adds to a command's advice to create a topic that a restore comes first, if the cluster is new."""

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
_CREATING_COMMANDS = ("`zbroker topic create", "`zbroker mqtt init")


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
        return with_remark(sentence, monotonic() // LOOK_EVERY_S) if _advises_creating(sentence) else sentence

    return explain


def _advises_creating(sentence: str) -> bool:
    return any(command in sentence for command in _CREATING_COMMANDS)


@contextlib.contextmanager
def advising_restore_first(servers: str) -> Iterator[None]:
    """Adds the remark to an error of the block that advises to create a topic."""
    try:
        yield
    except click.UsageError:  # it has its own exit status
        raise
    except (UnknownTopic, click.ClickException) as error:
        sentence = error.format_message() if isinstance(error, click.ClickException) else error_sentence(error)
        if not _advises_creating(sentence):
            raise
        raise click.ClickException(with_restore_first(sentence, servers)) from error
