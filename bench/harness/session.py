"""The frame of every measurement: cases, who takes part in them, and the order in which they run.

A case is one piece of work. Systems take turns: one run is every system once, so that what a noisy machine does to one
it does to its neighbours in the table. Cases that need the same servers (a `Deployment`) share them. Single nodes stay
up from run to run, idle during the turns of others, so that a JVM stays warm. Owns no number: `results` keeps them.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bench.harness.results import Results, best
from bench.harness.worker import Worker, ring_file
from bench.peers import known
from bench.peers.base import ZBROKERS, Client, Deployment, RunningServers, System, Unsupported, wait_until_quiet

Figures = Mapping[str, float]
RING = 4096
RING_BYTES_MAX = 32 << 20


@dataclass(frozen=True)
class Plan:
    """How much is measured.

    Attributes:
        quick: few cases, each short.
        all_clients: every client of a peer is measured, not only the one that wins the trial.
        read_all: every record is read back, however long that takes.
        runs: how often every case is measured.
        seconds: how long a rate or a latency is measured, after its warm-up.
        size: bytes in the log of the node that is restarted.
    """

    quick: bool = False
    all_clients: bool = False
    read_all: bool = False
    runs: int = 3
    seconds: float = 10.0
    size: int = 10 << 30


@dataclass(frozen=True)
class Case:
    """One piece of work.

    Attributes:
        scenario: the name of its file.
        name: what tells it from others of the scenario.
        deployment: the servers that it needs; None where it starts its own.
        action: clients that know this take part.
        measure: does it once, and gives figures by metric.
        quick: whether it is part of a quick run.
        ends_servers: its servers are of no use to others afterwards.
        skipped: systems that do not take part, with the sentence that says why.
        trial: a short measurement with one figure, which finds a peer's best client; without it, all take part.
        at_once: systems whose cluster takes so long to start and warm up that the middle turn has all their runs.
    """

    scenario: str
    name: str
    deployment: Deployment | None
    action: str
    measure: Callable[[Environment, Client], Figures]
    quick: bool = False
    ends_servers: bool = False
    skipped: Mapping[str, str] = field(default_factory=dict, hash=False, compare=False)
    trial: Callable[[Environment, Client], Figures] | None = None
    at_once: frozenset[str] = frozenset()


@dataclass
class Environment:
    """What a case stands on while it is measured."""

    system: System
    plan: Plan
    folder: Path
    running: RunningServers | None = None
    shared: dict[object, Any] = field(default_factory=dict)
    """What cases on the same servers share."""
    stack: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    """Ends the servers and removes their files."""
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    @property
    def servers(self) -> RunningServers:
        """The servers of the case's deployment."""
        assert self.running is not None, "this case starts its own servers"
        return self.running

    def worker(self, client: Client, action: str, **args: Any) -> Worker:
        """A load generator of this system."""
        if "servers" not in args:
            args["servers"] = self.servers.servers
        servers_say = getattr(self.running, "args", {})
        args = {**client.args, **servers_say, **args}
        if self.plan.quick and "warm_ms" in args:
            args["warm_ms"] //= 10
        return Worker(client.command, action, client.env, **args)

    def new_name(self) -> str:
        """A topic's name that was not used on these servers."""
        return f"t{next(self._numbers)}"

    @contextlib.contextmanager
    def topic(self, *, partitions: int = 1, topics: int = 1) -> Iterator[str]:
        """A topic of its own, gone afterwards."""
        name = self.new_name()
        self.servers.create(name, partitions=partitions, topics=topics)
        try:
            yield name
        finally:
            self.servers.delete(name, topics=topics)
            if topics > 1:  # Kafka makes and removes their files after it has answered
                wait_until_quiet(self.servers.pids)
            os.sync()  # or the next measurement would share the disk with this one's records

    def ring(self, size: int, lanes: int = 1) -> Path:
        """The values that producers send; the more partitions, the longer, so that order can be told."""
        length = RING if lanes == 1 else RING * 64
        return ring_file(self.folder, size, max(256, min(length, RING_BYTES_MAX // size)))

    def client(self, name: str) -> Client:
        """A client of this system by its name."""
        return next(client for client in self.system.clients if client.name == name)

    @property
    def fast_producer(self) -> Client:
        """The client that produces what others only read: the quickest whose records are numbered."""
        order = ("send_many", "send", "java", "go, fast batches", "redis-py")
        names = {client.name: client for client in self.system.clients}
        return next(names[name] for name in order if name in names)

    @property
    def checking_consumer(self) -> Client:
        """The client that reads everything back."""
        found = known().get(self.system.name, self.system).clients
        return next(client for client in found if "consume" in client.actions)


def _nodes(deployment: Deployment | None) -> int:
    return 0 if deployment is None else deployment.nodes


def _is_reusable(environment: Environment, deployment: Deployment) -> bool:
    """Whether the servers that run can be this deployment's, too; then they are."""
    running = environment.running
    if running is None or running.deployment.nodes != deployment.nodes:
        return False
    if (
        running.deployment != deployment
        and not {running.deployment.fsync, deployment.fsync} <= environment.system.by_topic
    ):
        return False
    running.deployment = deployment
    return True


def _stop(environment: Environment) -> None:
    environment.running = None
    environment.shared.clear()
    environment.stack.close()


def deploy(environment: Environment, deployment: Deployment | None) -> None:
    """Starts the servers of a deployment, unless the running servers will do."""
    if deployment is None or _is_reusable(environment, deployment):
        return
    _stop(environment)
    folder = environment.stack.enter_context(tempfile.TemporaryDirectory(dir=environment.folder))
    environment.running = environment.stack.enter_context(environment.system.start(Path(folder), deployment))


@dataclass
class Session:
    """Cases, systems, and what has been found so far."""

    plan: Plan
    systems: Sequence[System]
    cases: Sequence[Case]
    results: Results
    say: Callable[[str], None] = print
    keep: Callable[[], None] = lambda: None
    """Called after every system's turn: what was found until then is not lost."""
    is_turn_one_case: bool = False
    """Whether systems take turns at each case, so that the machine's speed drifts less between compared figures."""

    def run(self) -> None:
        """Measures everything."""
        for nodes in dict.fromkeys(_nodes(case.deployment) for case in self.cases):
            cases = [case for case in self.cases if _nodes(case.deployment) == nodes]
            deployments = [case.deployment for case in cases]
            cases.sort(key=lambda case: (deployments.index(case.deployment), case.ends_servers))
            with contextlib.ExitStack() as stack:
                environments = [stack.enter_context(self._environment(system)) for system in self.systems]
                turns = [[case] for case in cases] if self.is_turn_one_case else [cases]
                for run, turn, environment in itertools.product(range(self.plan.runs), turns, environments):
                    for case in turn:
                        for number in self._runs_in_turn(run, environment.system, case):
                            self._take_part(number, environment, case)
                    if nodes > 1:  # an idle cluster takes too much of the cores
                        _stop(environment)
                    self.keep()

    def _runs_in_turn(self, turn: int, system: System, case: Case) -> Sequence[int]:
        if system.name not in case.at_once:
            return [turn]
        return range(self.plan.runs) if turn == self.plan.runs // 2 else []

    @contextlib.contextmanager
    def _environment(self, system: System) -> Iterator[Environment]:
        with tempfile.TemporaryDirectory(prefix="bench-") as folder:
            environment = Environment(system, self.plan, Path(folder))
            with environment.stack:
                yield environment

    def _take_part(self, run: int, environment: Environment, case: Case) -> None:
        system = environment.system
        if system.name in case.skipped:
            self.results.skip(system.name, case.scenario, case.name, case.skipped[system.name])
            return
        clients = [client for client in system.clients if case.action in client.actions]
        if len(clients) > 1 and system.name not in ZBROKERS and not self.plan.all_clients:
            clients = self._best_of(clients, environment, case)
        for client in clients:
            for metric, value in self._measure(f"run {run + 1}", environment, case, client, case.measure).items():
                self.results.add(case.scenario, case.name, system.name, client, metric, value)

    def _best_of(self, clients: list[Client], environment: Environment, case: Case) -> list[Client]:
        """The client that wins the case's trial, which is held before a system's first run."""
        if case.trial is None:
            return clients
        key = (case.scenario, case.name, environment.system.name)
        if not self.results.trials_of(*key):
            for client in clients:
                for metric, value in self._measure("trial", environment, case, client, case.trial).items():
                    self.results.add_trial(*key, client, metric, value)
        tried = self.results.trials_of(*key)
        return [client for client in clients if tried and client.name == best(tried).client]

    def _measure(
        self, when: str, environment: Environment, case: Case, client: Client, how: Callable[..., Figures]
    ) -> Figures:
        """Its figures; none where it was skipped or has failed, which the results then say."""
        start, system = time.monotonic(), environment.system
        where = f"{case.scenario}: {case.name}, {system.title} {client.name}"
        try:
            deploy(environment, case.deployment)
            figures = how(environment, client)
        except Unsupported as reason:
            self.results.skip(system.name, case.scenario, case.name, str(reason))
            return {}
        except Exception as error:  # whatever a system's driver or client raises, the others are still measured
            self.results.fail(system.name, case.scenario, case.name, repr(error))
            self.say(f"FAILED {where}: {error}")
            _stop(environment)
            return {}
        if case.ends_servers:
            _stop(environment)
        said = ", ".join(f"{value:,.4g} {metric}" for metric, value in figures.items())
        self.say(f"{when}: {where}: {said} [{time.monotonic() - start:.1f} s]")
        return figures
