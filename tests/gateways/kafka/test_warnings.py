"""What the gateway warns of: no ordinary events, and nothing twice."""

import asyncio
import logging
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest

from zbroker.base.log_limits import LogLimiter
from zbroker.errors import Forbidden, NotReady
from zbroker.gateways.kafka import log, monitor
from zbroker.gateways.kafka.apis import membership, share_fetch
from zbroker.gateways.kafka.brokers import Broker
from zbroker.gateways.kafka.classic_coordinator import HeldGroup
from zbroker.gateways.kafka.classic_group import Join
from zbroker.gateways.kafka.errors import Code, KafkaError
from zbroker.gateways.kafka.gateway import Session


@pytest.fixture(autouse=True)
def fresh_log(monkeypatch, caplog):
    monkeypatch.setattr(log, "totals", Counter())
    monkeypatch.setattr(log, "_sentences", LogLimiter(log.REPEAT_AFTER))
    log._bursts.clear()
    caplog.set_level(logging.INFO, log.logger.name)


def levels(caplog):
    return [record.levelname for record in caplog.records]


def session_at(node):
    gateway = SimpleNamespace(settings=SimpleNamespace(node=node), classic=None)
    session = SimpleNamespace(gateway=gateway, host="10.0.0.1", client_id="")
    session.warn = partial(Session.warn, session)
    return session


def failing_with(error):
    async def fail(*_arguments, **_options):
        raise error

    return fail


def test_a_client_that_tries_again_is_logged_once_and_hides_no_other(monkeypatch, caplog):
    for now in range(1, 1000):
        monkeypatch.setattr(log, "monotonic", lambda now=now: now / 2)
        log.warn("closed", "wrong password")
    log.warn("closed", "another client")
    assert (len(caplog.records), log.totals["closed"]) == (2, 1000)
    monkeypatch.setattr(log, "monotonic", lambda: 500 + log.REPEAT_AFTER)
    log.warn("closed", "wrong password")
    assert len(caplog.records) == 3


def test_a_sentence_that_a_burst_has_hidden_is_logged_later_with_a_count(monkeypatch, caplog):
    monkeypatch.setattr(log, "monotonic", lambda: 0)
    for client in range(8):
        log.warn("closed", f"client {client}")
    monkeypatch.setattr(log, "monotonic", lambda: log.WINDOW)
    log.warn("closed", "client 7")
    assert caplog.messages[log.BURST :] == ["Kafka gateway: client 7 (and 3 similar warnings before)"]


@pytest.mark.parametrize(
    ("node", "error", "level"),
    [
        ("node1", NotReady("the coordinator moves"), "INFO"),
        ("node1", KafkaError(Code.NOT_COORDINATOR), "INFO"),
        ("", KafkaError(Code.NOT_COORDINATOR), "WARNING"),
        ("node1", Forbidden("no right"), "WARNING"),
    ],
)
def test_a_refused_join_is_a_warning_only_if_the_client_cannot_get_over_it(monkeypatch, caplog, node, error, level):
    monkeypatch.setattr(membership, "_read_join", failing_with(error))
    asyncio.run(membership.join_group(session_at(node), SimpleNamespace(group_id="g", member_id="")))
    assert levels(caplog) == [level]


def test_a_fail_over_of_a_group_or_a_share_group_is_no_warning(caplog):
    error = NotReady("the coordinator moves")
    held = HeldGroup("g", "node1", SimpleNamespace(ask=failing_with(error), topics={}))
    held.member_id = "held"
    join = Join(protocol_type="c", protocols={"x": b""}, session_timeout=60, rebalance_timeout=60, version=3)
    held.group.join(join, "m", lambda _response: None, log.monotonic())
    asyncio.run(held.renew())
    share_fetch._failure(session_at("node1"), SimpleNamespace(group_id="g"), error)
    assert (levels(caplog), log.totals) == (["INFO", "INFO"], {})


def test_a_silent_gateway_is_a_warning_only_after_its_node_has_been_up_for_a_while(monkeypatch, caplog):
    node, peers = SimpleNamespace(name="node2", alive=False), {"node2": Broker(2, "127.0.0.1", 9092)}
    watcher = monitor.Monitor(SimpleNamespace(tls_cert=""), SimpleNamespace(metadata=SimpleNamespace(nodes=[node])))
    monkeypatch.setattr(asyncio, "open_connection", failing_with(ConnectionRefusedError()))
    asyncio.run(watcher._probe("node2", peers["node2"]))
    for now, node.alive in ((0, True), (1, False), (100, False), (101, True), (130, True)):
        watcher._warn_of_silent(peers, now)
    assert levels(caplog) == []
    for now in (131, 132):
        watcher._warn_of_silent(peers, now)
    assert (levels(caplog), log.totals) == (["WARNING"], {"peer_silent": 1})


def test_a_missing_controller_is_a_warning_only_if_it_lasts(caplog):
    watcher = monitor.Monitor(SimpleNamespace(tls_cert=""), None)
    for now, watcher.is_cut_off in ((0, True), (20, False), (21, True), (50, True)):
        watcher._warn_if_cut_off(now)
    assert levels(caplog) == []
    for now in (51, 52):
        watcher._warn_if_cut_off(now)
    assert (levels(caplog), log.totals) == (["WARNING"], {"cut_off": 1})
