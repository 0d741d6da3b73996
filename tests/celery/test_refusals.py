"""What the transport refuses, and how it reads URLs. No node is needed."""

from __future__ import annotations

from types import SimpleNamespace

import celery
import pytest
from celery import Celery, signals
from celery.exceptions import ImproperlyConfigured
from kombu import Connection, Exchange, Queue
from kombu.transport import virtual

import zbroker.celery
from zbroker import InvalidRequest, InvalidSetting, InvalidTopic

URL = "zbroker://node1"


@pytest.mark.parametrize(
    ("url", "servers", "namespace"),
    [
        ("zbroker://", None, "celery"),
        ("zbroker:///shop", None, "shop"),
        ("zbroker://[::1]:7000//", "[::1]:7000", "celery"),
        ("zbroker://b;zbroker://a:7000/shop", "a:7000,b:5550", "shop"),
    ],
)
def test_a_url_names_servers_and_namespace_also_after_a_failover(url, servers, namespace):
    connection = Connection(url)
    for _ in range(2):
        options = connection.clone().transport._namespace.options
        assert (options.servers, options.namespace) == (servers, namespace)
        connection.maybe_switch_next()


@pytest.mark.parametrize(
    ("url", "options", "error", "words"),
    [
        (URL, {"visibility_timeout": 60}, ImproperlyConfigured, "does not know visibility_timeout"),
        (URL, {"settings": "lease=1s"}, ImproperlyConfigured, "is a dict"),
        (URL, {"settings": {"leas": "1s"}}, InvalidSetting, "lease"),
        (URL, {"delivery_timeout": "30s"}, InvalidRequest, "delivery_timeout"),
        ("zbroker://guest:guest@node1", {}, ImproperlyConfigured, "ZBROKER_KEY"),
        ("zbroker://a/one;zbroker://b/two", {}, ImproperlyConfigured, "one and two"),
        ("zbroker://a;b:5550", {}, ImproperlyConfigured, "each of the broker's URLs"),
        ("zbroker://a,b", {}, ImproperlyConfigured, "zbroker://a;zbroker://b"),
        ("zbroker://a/my shop", {}, InvalidTopic, "my shop"),
    ],
)
def test_wrong_options_are_refused(url, options, error, words):
    with pytest.raises(error, match=words):
        Connection(url, transport_options=options).create_transport()


@pytest.mark.parametrize(
    ("entity", "words"),
    [
        (Queue("work", message_ttl=60), "Celery's `expires`"),
        (Queue("work", queue_arguments={"x-dead-letter-exchange": "dead"}), "redrive"),
        (Queue("first@shop.celery.pidbox"), "control_queue_durable"),
        (Exchange("work", "headers"), "direct, topic and fanout"),
    ],
)
def test_what_a_queue_cannot_do_is_refused(entity, words):
    transport = Connection(URL).transport
    with transport.create_channel(transport) as channel, pytest.raises(ImproperlyConfigured, match=words):
        entity(channel).declare()


@pytest.mark.parametrize("pool", ["gevent", SimpleNamespace(is_green=True)])
def test_green_pools_are_refused_only_with_zbroker(pool):
    assert zbroker.celery.Transport
    with Celery(broker="memory://", set_as_current=False) as app:
        signals.worker_init.send(sender=Worker(app, pool))
    with Celery(broker=URL, set_as_current=False) as app, pytest.raises(SystemExit, match="-P threads"):
        signals.worker_init.send(sender=Worker(app, pool))


class Worker:
    def __init__(self, app, pool):
        self.app, self.pool_cls = app, pool


def test_it_is_no_result_backend():
    with Celery(backend=URL, set_as_current=False) as app, pytest.raises(ImproperlyConfigured, match="rpc://"):
        _ = app.backend


def test_libraries_that_do_not_fit_are_refused(monkeypatch):
    monkeypatch.delattr(virtual.Channel, "_lookup")
    with pytest.raises(ImproperlyConfigured, match=r"lacks .*_lookup.*upgrade zbroker"):
        _ = zbroker.celery.Transport
    monkeypatch.setattr(celery, "VERSION", (5, 6, 0))
    with pytest.raises(ImproperlyConfigured, match="too old"):
        _ = zbroker.celery.Transport
