"""What is measured of an MQTT server. Every measurement has new servers, QoS 1, and messages of 100 B."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from bench.harness.session import Case, Environment, Figures
from bench.harness.worker import BenchError
from bench.mqtt.servers import MqttServers
from bench.peers.base import Client, Deployment, cpu_seconds, resident
from bench.scenarios.fleet import CPU, GENERATOR

SCENARIO = "mqtt"
DEVICES, FANOUT, LONE, CROWD, KILL = "200 devices", "200 subscribers", "a lone message", "2,000 connections", "a kill"
WAITING = "one waiting device"
RATE, REACHED, DELIVERIES, MEDIAN = "messages/s", "reached %", "deliveries/s", "p50 ms"
MEMORY, ALL_MEMORY, GAP, MISSING = "MiB", "MiB in all", "gap s", "missing"
WARM_S = 0.5
"""The warm-up's length. None of the servers compiles itself while it runs."""
SHORT = 0.25
"""The share of the plan's seconds for the cases that build up no backlog."""


def _servers(environment: Environment) -> MqttServers:
    return cast(MqttServers, environment.servers)


def _warm_lap(environment: Environment, client: Client, seconds: float, **load: int) -> tuple[dict[str, Any], float]:
    """Warms up, and runs a lap. Returns what the generator says of that lap, and the servers' CPU time in it, in µs."""
    servers = _servers(environment)
    with environment.worker(client, "mqtt", servers=servers.mqtt[0], **load) as worker:
        worker.ready().go(round(min(seconds, WARM_S) * 1000)).answer()
        before = sum(map(cpu_seconds, servers.pids))
        lap = worker.go(round(seconds * 1000)).answer()
        after = sum(map(cpu_seconds, servers.pids))
    return lap, (after - before) * 1e6


def devices(environment: Environment, client: Client) -> Figures:
    """Measures 200 devices that each wait for their PUBACK, and one subscriber with a persistent session."""
    lap, spent = _warm_lap(environment, client, environment.plan.seconds, devices=200, subscribers=1, persistent=1)
    return {
        RATE: lap["acked"] / lap["acked_s"],
        REACHED: 100 * lap["delivered"] / lap["acked"],
        CPU: spent / lap["acked"],
        GENERATOR: lap["cpu_s"] / lap["acked_s"],
    }


def waiting(environment: Environment, client: Client) -> Figures:
    """Measures one device that waits for each PUBACK, and one subscriber with a persistent session."""
    seconds = environment.plan.seconds * SHORT
    lap, spent = _warm_lap(environment, client, seconds, devices=1, subscribers=1, persistent=1)
    return {RATE: lap["acked"] / lap["acked_s"], CPU: spent / lap["acked"]}


def fanout(environment: Environment, client: Client) -> Figures:
    """Measures 10 devices that each wait until their message has reached all of 200 subscribers."""
    seconds = environment.plan.seconds * SHORT
    lap, spent = _warm_lap(environment, client, seconds, devices=10, subscribers=200, lockstep=1)
    return {
        CPU: spent / lap["delivered"],
        DELIVERIES: lap["delivered"] / lap["seconds"],
        GENERATOR: lap["cpu_s"] / lap["seconds"],
    }


def lone(environment: Environment, client: Client) -> Figures:
    """Measures the time from a device to a subscriber, with a pause of 20 ms after each message."""
    seconds = environment.plan.seconds * SHORT
    lap, _ = _warm_lap(environment, client, seconds, devices=1, subscribers=1, lockstep=1, pause_ms=20)
    return {MEDIAN: lap["p50"]}


def crowd(environment: Environment, client: Client) -> Figures:
    """Measures resident memory once each of 2,000 devices has got a message through a subscription of its own."""
    servers = _servers(environment)
    with environment.worker(client, "mqtt", servers=servers.mqtt[0], devices=2000, echo=1, lockstep=1) as worker:
        worker.ready().go(0).answer()
        return {MEMORY: resident(servers.mqtt_pid(0)), ALL_MEMORY: sum(map(resident, servers.pids))}


def kill(environment: Environment, client: Client) -> Figures:
    """Measures the longest pause of 30 devices when one of three nodes is killed, and what is missing then."""
    servers = _servers(environment)
    with environment.worker(client, "mqtt_failover", servers=",".join(servers.mqtt), devices=30) as worker:
        worker.ready()
        servers.kill_active()
        found = worker.go().result()
    if found["missing"] and environment.system.name == "zbroker":
        raise BenchError(f"{found['missing']} of {found['acked']} acknowledged messages are missing")
    return {GAP: found["gap_s"], MISSING: found["missing"]}


def _case(name: str, measure: Callable[[Environment, Client], Figures], nodes: int = 1, **more: Any) -> Case:
    # When a server flushes is part of its system, so the deployment gives only the number of nodes.
    return Case(SCENARIO, name, Deployment(nodes, "always"), "mqtt", measure, ends_servers=True, **more)


CASES = (
    _case(DEVICES, devices),
    _case(WAITING, waiting),
    _case(FANOUT, fanout),
    _case(LONE, lone),
    _case(CROWD, crowd, skipped={"nats-durable": "flushing 2,000 sessions and subscriptions would take minutes"}),
    _case(KILL, kill, nodes=3),
)
