"""The main usual jobs on three nodes with three replicas and fsync. zbroker has keys, and the peers are unencrypted.

Only one cluster runs at a time, because an idle one takes too much of the cores.
"""

from __future__ import annotations

from dataclasses import replace

from bench.peers.base import Deployment
from bench.peers.zb import ZBroker
from bench.usual import cases, systems
from bench.usual.systems import UsualSystem

COMMAND = "python -m bench usual --cluster"
CASES = tuple(
    replace(case, deployment=Deployment(3, "always"), at_once=frozenset({"kafka-fsync"}))
    for case in (cases.LONE, cases.SEND, cases.READ, cases.JOB)
)


def own(driver: ZBroker) -> UsualSystem:
    """Returns zbroker or another checkout, without the gateways that these jobs do not use."""
    return replace(systems.own(driver), start=driver.start)


def _peer(name: str) -> UsualSystem:
    """Returns a peer with fsync. It also reads, because no twin without fsync takes part."""
    twin = systems.PEERS[name]
    return replace(systems.PEERS[f"{name}-fsync"], start=twin.driver.start, clients=twin.clients)


PEERS = {peer.name: peer for peer in map(_peer, ("kafka", "nats"))}
