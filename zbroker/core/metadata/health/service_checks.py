"""Finds services that keep failing, wait for something, run nowhere, or are configured differently on different nodes.

Services run unattended, so nobody would notice these cases otherwise. Each node's configuration files say which
services it runs, so the nodes can disagree. Each check takes one node's facts, and yields a
`Problem` for each case. The table in `checks` makes the problems findings.

No sentence has a service's command or output, or a hash that would confirm a guessed password, since the HTTP page
`/health` shows findings to everybody.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from zbroker.base.service_reports import WAITING_MAX_S, Wait
from zbroker.base.text import command_line
from zbroker.core.metadata.health.problem import DEPLOY, Problem
from zbroker.protocol.peer_messages import DeclaredService

WAITS_NAMED = 5


class FailingService(NamedTuple):
    """A service that keeps ending, or whose last scheduled run has failed. `last_exit` is a clause that says how."""

    name: str
    last_exit: str
    is_scheduled: bool
    is_hanging: bool = False
    ends_at_start: bool = False


class ServiceFacts(msgspec.Struct, frozen=True):
    """What a node knows about services.

    Attributes:
        failing: this node's services that fail.
        failed: the `one_of` services that have failed on this node, and have not run steadily on any node since.
        waiting: this node's services with bridges that cannot work, and the wait of each such bridge.
        stopped: the services that run on no node, although no operator has stopped them.
        files: the services in the files of each live node.
        contents, outdated: these fields of each live node's `ServiceReport`.
        wrong_file: this node's file, if its last reload was refused.
        available: the live nodes that are not drained.
        stopped_by_owner: the names of the services that an operator has stopped.
    """

    failing: Sequence[FailingService] = ()
    failed: Sequence[FailingService] = ()
    waiting: Mapping[str, Mapping[str, Wait]] = {}
    stopped: Sequence[DeclaredService] = ()
    files: Mapping[str, Sequence[DeclaredService]] = {}
    wrong_file: str = ""
    available: Sequence[str] = ()
    contents: Mapping[str, Mapping[str, Mapping[str, str]]] = {}
    outdated: Mapping[str, Sequence[str]] = {}
    stopped_by_owner: Sequence[str] = ()


class _Facts(Protocol):
    node: str
    services: ServiceFacts
    is_deployed: bool
    apps_left_stopped: Sequence[str]


def _with_advice(facts: _Facts, subject: str, what: str, by_hand: str, command: str = "") -> Problem:
    """Returns a problem of the nodes' files. `by_hand` and `command` are for nodes that were not deployed."""
    if facts.is_deployed:
        return Problem(subject, f"{what}. Deploy again", DEPLOY)
    return Problem(subject, f"{what}. {by_hand}", command)


def service_failing(facts: _Facts) -> Iterator[Problem]:
    """Yields this node's services that fail."""
    for name, last_exit, is_scheduled, is_hanging, _ in facts.services.failing:
        if is_scheduled:
            sentence = f"the last scheduled run of the service {name} on {facts.node} {last_exit}"
        elif is_hanging:
            sentence = f"the service {name} on {facts.node} {last_exit}"
        else:
            sentence = f"the service {name} keeps ending on {facts.node}; the last time, it {last_exit}"
        yield Problem(
            f"{name}@{facts.node}",
            f"{sentence}. Look at its output",
            command_line("service describe", name),
            is_warning=is_scheduled,
        )
    for failure in facts.services.failed:
        yield Problem(
            f"{failure.name}@{facts.node}",
            f"the service {failure.name} has failed on {facts.node}, where it {failure.last_exit}. It has not yet run "
            "steadily on any node since. Look at its output",
            command_line("service describe", failure.name),
        )


def service_waiting(facts: _Facts) -> Iterator[Problem]:
    """Yields this node's services with a bridge that has long been unable to work."""
    for name, waits in sorted(facts.services.waiting.items()):
        parts = sorted(part for part, wait in waits.items() if wait.seconds >= WAITING_MAX_S)
        if not parts:
            continue
        causes = []
        for part in parts[:WAITS_NAMED]:
            reason = waits[part].reason.sentence or "a source, a sink or a URL cannot be used"
            causes.append(reason if parts == [name] else f"{reason} ({part[:60]!r})")
        if unnamed := parts[WAITS_NAMED:]:
            causes.append(f"and {len(unnamed)} more")
        yield Problem(
            f"{name}@{facts.node}",
            f"the service {name} on {facts.node} has waited for over {WAITING_MAX_S // 60} minutes, and keeps trying: "
            f"{'; '.join(causes)}",
            command_line("service describe", name),
        )


def service_not_running(facts: _Facts) -> Iterator[Problem]:
    """Yields the services that run nowhere."""
    for service in facts.services.stopped:
        if service.name in facts.apps_left_stopped:
            continue  # `app_not_running` names the cause
        nodes = ", ".join(service.nodes)
        what = f"the service {service.name} runs nowhere"
        if not any(node in facts.services.available for node in service.nodes):
            why = f"its nodes ({nodes}) are down{' or drained' if service.one_of else ''}. Bring one of them back"
            problem = Problem(service.name, f"{what}: {why}")
        elif service.one_of and any(service in facts.services.files.get(node, ()) for node in service.nodes):
            why = (
                "no controller has chosen a node for it. That needs a majority of the voters, all of them "
                "answering promptly"
            )
            problem = Problem(service.name, f"{what}: {why}")
        else:
            why = f"the files of its nodes ({nodes}) do not have it"
            problem = _with_advice(facts, service.name, f"{what}: {why}", "Copy the cluster's file there, and reload")
        yield replace(problem, is_warning=service.is_scheduled)


def services_differ(facts: _Facts) -> Iterator[Problem]:
    """Yields the services that differ between the nodes or from their files, each with the first thing to correct."""
    services = facts.services
    for name in sorted({service.name for declared in services.files.values() for service in declared}):
        if problem := _entries_differ(facts, name) or _contents_differ(facts, name) or _outdated(facts, name):
            yield problem


def _entries_differ(facts: _Facts, name: str) -> Problem | None:
    versions: dict[str, list[str]] = {}
    commands: dict[str, int] = {}
    for node, services in facts.services.files.items():
        version = "left out"
        for service in services:
            if service.name == name and service.is_shared:
                placement = "one_of" if service.one_of else "nodes"
                number = commands.setdefault(service.digest, len(commands) + 1)
                version = f"{placement} [{', '.join(sorted(service.nodes))}] with command {number}"
        versions.setdefault(version, []).append(node)
    if len(versions) == 1:
        return None
    found = "; ".join(f"{version} on {' and '.join(nodes)}" for version, nodes in versions.items())
    what = f"the nodes' files differ in the service {name}: {found}"
    return _with_advice(facts, name, what, "Make them the same, and reload those nodes")


def _contents_differ(facts: _Facts, name: str) -> Problem | None:
    parts: dict[str, dict[str, list[str]]] = {}
    for node, contents in facts.services.contents.items():
        for part, fingerprint in contents.get(name, {}).items():
            parts.setdefault(part, {}).setdefault(fingerprint, []).append(node)
    for part, versions in sorted(parts.items()):
        if len(versions) > 1:
            found = "; another on ".join(" and ".join(nodes) for nodes in versions.values())
            return _with_advice(
                facts,
                name,
                f"the {part.partition(' ')[0]} of the service {name} differs between the nodes, or is missing on some: "
                f"one version on {found}",
                "Copy the files, reload and restart the service. If the difference is intended, move the entry into "
                "each node's own file",
            )
    return None


def _outdated(facts: _Facts, name: str) -> Problem | None:
    nodes = [node for node, names in facts.services.outdated.items() if name in names]
    if not nodes:
        return None
    return _with_advice(
        facts,
        name,
        f"the program or the env_file of the service {name} has changed since the service started on "
        f"{' and '.join(nodes)}",
        "Restart the service; if it is a stream app, stop it and start it",
        command_line("service restart", name),
    )


def services_not_reloaded(facts: _Facts) -> Iterator[Problem]:
    """Yields this node if its last reload was refused."""
    if facts.services.wrong_file:
        yield _with_advice(
            facts,
            facts.node,
            f"the files of {facts.node} have a mistake, so its services run as before, and the node may not start "
            "again",
            "Correct the mistake on that machine, and reload",
            command_line("config check", facts.services.wrong_file),
        )
