"""The errors that Celery gets, whose classes decide what Celery repeats.

Kombu repeats a send after each of a transport's `recoverable_connection_errors`, and logs nothing. That would multiply
`delivery_timeout`, and double a task that was stored after all. So only a failure to connect is among them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from kombu.exceptions import OperationalError

from zbroker.client.task_clients import may_pass
from zbroker.errors import ZBrokerError


class Unreachable(ConnectionError):
    """No node has answered a new connection. Nothing was sent, and Kombu tries again."""


class Unavailable(OperationalError):  # type: ignore[misc]
    """A request has failed although its client kept trying. A sender gets the error, and a worker connects anew."""


class NoRoute(ValueError):
    """A task would reach no queue."""


@contextlib.contextmanager
def connection_errors(kind: type[Exception] = Unavailable) -> Iterator[None]:
    """Raises `kind` for every error that may pass by itself."""
    try:
        yield
    except ZBrokerError as error:
        if not may_pass(error):
            raise
        raise kind(str(error)) from error
