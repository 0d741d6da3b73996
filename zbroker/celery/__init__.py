"""A transport for Celery, with the extra `celery`.

    import zbroker.celery
    app = Celery("shop", broker="zbroker://node1:5550;zbroker://node2:5550")

A durable queue is a topic and a work queue, both named `NAMESPACE.QUEUE`. A temporary queue (remote control, replies,
events, broadcasts) is a mailbox in the memory of its process, which reads one of three shared topics.

Importing the package only registers the scheme of the URL. The program `celery` imports it wherever zbroker is
installed, also for other brokers, so the transport is loaded at its first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zbroker.base.extras import missing_extra

try:
    from celery.app.backends import BACKEND_ALIASES
    from kombu.transport import TRANSPORT_ALIASES
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"{error}: {missing_extra('zbroker.celery', 'celery')}", name=error.name) from None

if TYPE_CHECKING:
    from zbroker.celery.transport import Transport

__all__ = ["Transport"]

TRANSPORT_ALIASES["zbroker"] = "zbroker.celery:Transport"
BACKEND_ALIASES["zbroker"] = "zbroker.celery.refusals:NoBackend"


def __getattr__(name: str) -> object:
    if name != "Transport":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from zbroker.celery.refusals import check_libraries

    check_libraries()  # first, since the transport's imports could fail less clearly
    from zbroker.celery.transport import Transport

    return Transport
