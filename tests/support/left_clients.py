"""A pytest plugin that ends the clients which a file's tests have left running.

A Celery app's clients live as long as their process. They would reconnect to their stopped node for the rest of the
run, which takes processor time, reaches later tests' ports, and puts warnings into later tests' logs.
"""

from __future__ import annotations

import sys

import pytest

from support.patience import PATIENCE
from zbroker.client.base_client import open_clients
from zbroker.client.logger import log
from zbroker.client.network.connection import orphans


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item, nextitem):
    try:
        return (yield)
    finally:
        if nextitem is None or nextitem.path != item.path:  # until then, a client may be a shared fixture's
            end_clients()
        log.flush(PATIENCE)


def end_clients():
    for client in open_clients():
        if client._connection.running:
            client._at_exit()
    ending = list(orphans)
    for connection in ending:
        connection.abort("the tests of its file are over")
    for connection in ending:
        connection.join(PATIENCE)
    if namespace := sys.modules.get("zbroker.celery.namespace"):
        namespace._namespaces.clear()  # or a later app with the same URL would get the closed clients
