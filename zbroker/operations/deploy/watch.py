"""Judges from the cluster's state whether a deployment may restart nodes, and whether they work afterwards.

To *switch* a node is to give it its new files, and to restart or reload it. Each `Step` is the switch of one node. A
*copy* of a service is its instance on one node.

A deployment is often meant to repair something, so it must not fail for problems that were there already. The state
`now` is therefore compared with the state `before` the deployment, and only new findings count. The switched nodes have
to be in sync, and the services that were restarted have to run for `STEADY_S`.

An app's older finding counts too, if records have failed in its new workers (`failing_parts`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

import msgspec

from zbroker.client.admin.admin import Admin
from zbroker.client.records import ClusterDescription, Finding, ServiceDescription
from zbroker.errors import UnsupportedVersion, ZBrokerError
from zbroker.node.config.cluster_folders import unit_name
from zbroker.operations.deploy.model import DeployError
from zbroker.operations.deploy.plan import Node, Plan, Step, changes_key

STEADY_S = 8.0
"""How long a service must have run before it counts as working."""
_FOR_THE_OWNER = ("other_disk", "not_voting")
"""Findings whose remedy changes who votes."""
_WHILE_ROLLING = ("service_not_running", "app_not_running", "never_there")
_NOT_DOING_ITS_JOB = ("app_failing", "bridge_failing", "view_failing")
_OF_THE_PAST = ("bridge_dropping",)
"""Findings that outlast their cause, which may be a restart of the deployment itself."""


class Health(msgspec.Struct, frozen=True):
    """The cluster at one moment. If no node has answered, `cluster` is None and `error` has the reason."""

    cluster: ClusterDescription | None = None
    services: Sequence[ServiceDescription] = ()
    error: str = ""
    is_too_old: bool = False

    @property
    def findings(self) -> Sequence[Finding]:
        """The cluster's findings."""
        return self.cluster.findings if self.cluster else ()

    @property
    def remedies(self) -> list[str]:
        """The findings that make the cluster unhealthy and that a command solves, with their commands."""
        return [f"{each.sentence}\n  {each.command}" for each in self.findings if each.unhealthy and each.command]

    @property
    def has_controller(self) -> bool:
        """Whether the cluster is known to have a controller."""
        return bool(self.cluster and self.cluster.controller)

    @property
    def live_nodes(self) -> set[str]:
        """The nodes that are up according to the controller."""
        return {node.name for node in self.cluster.nodes if node.alive} if self.cluster else set()

    @property
    def answering_nodes(self) -> set[str]:
        """The nodes that have answered this computer."""
        return {node.name for node in self.cluster.nodes if node.uptime is not None} if self.cluster else set()


def read_health(admin: Admin) -> Health:
    """Returns the cluster's present state."""
    try:
        cluster = admin.cluster()
    except ZBrokerError as error:
        return Health(error=error.message, is_too_old=isinstance(error, UnsupportedVersion))
    try:
        return Health(cluster, admin.services())
    except ZBrokerError as error:
        return Health(cluster, error=error.message)


def check_cluster(plan: Plan, nodes: Sequence[Node], now: Health) -> None:
    """Refuses a plan that does not fit the running cluster, including the nodes that are not deployed."""
    if now.is_too_old:
        raise DeployError(f"{now.error}\nStop all nodes, and deploy again. Or deploy 0.28 first, node by node.")
    if now.cluster is None and all(node.is_running and not node.has_moved for node in nodes):
        raise DeployError(
            f"the nodes run, but do not answer this computer: {now.error}\nOpen their ports to this computer."
        )
    for node in nodes:
        if not node.is_running and node.name in now.answering_nodes:
            raise DeployError(f"{node.name} is running, but not as a unit on {node.machine}; stop that node first")
    others = now.live_nodes - {node.name for node in nodes}
    if others and any(node.is_running and changes_key(node) for node in nodes):
        raise DeployError(f"the key changes, and the key of {min(others)} is unknown; {_include(min(others))}")
    for copy in now.services:
        if copy.name in plan.stopped_apps and copy.node in others:
            raise DeployError(
                f"all workers of the app {copy.name} must stop, including the worker on {copy.node}; "
                + _include(copy.node)
            )


def _include(node: str) -> str:
    return (
        f"deploy to all running nodes. If you have removed {node} from the folder, run "
        f"`sudo systemctl disable --now {unit_name(node)}` on its machine"
    )


def foreseen_outage(plan: Plan, now: Health) -> list[str]:
    """Returns the risks of the plan's restarts. If a node must recover first, the risks are judged after that."""
    nodes = [step.node for step in plan.steps]
    if any(not node.is_running or node.record.unconfirmed is not None for node in nodes):
        return []
    if now.cluster and any(step.restart and _is_lost(step.node, now) for step in plan.steps):
        return []
    return sorted({restart_risk(steps, now) for steps in plan.rounds} - {""})


def _is_lost(node: Node, now: Health) -> bool:
    """Returns whether the cluster has already lost a running node, so that its restart costs nothing."""
    return node.name not in now.live_nodes if now.has_controller else node.has_moved


def interrupted_runs(plan: Plan, now: Health) -> Iterator[str]:
    """Yields a warning for each scheduled run in progress that the plan would end."""
    running = {(copy.name, copy.node) for copy in now.services if copy.schedule and copy.pid is not None}
    for step in plan.steps:
        node = step.node
        for name, new in node.wanted.services.items():
            is_edited = any(old.services.get(name, new).process != new.process for old in node.outlines)
            if (name, node.name) not in running:
                continue
            warning = f"this deployment interrupts the scheduled run of {name} on {node.name}"
            if name in plan.stopped_apps:
                yield f"{warning}; to repeat the run, use `zbroker service restart {name}` afterwards"
            elif step.restart or is_edited:
                yield f"{warning}; the run starts again, or fails if catch_up is false"


def restart_risk(steps: Sequence[Step], now: Health) -> str:
    """Returns why the cluster cannot lose the machine that the steps restart; empty if it can."""
    nodes = [step.node for step in steps if step.restart and step.node.is_running]
    if not nodes:
        return ""
    if now.cluster is None:
        return f"it is unknown whether the cluster can lose {nodes[0].machine}: {now.error}"
    if now.cluster.can_lose or now.live_nodes.isdisjoint(node.name for node in nodes):
        return ""
    return f"the cluster cannot lose a machine, so clients may wait while one restarts: {now.cluster.limited_by}"


def node_problems(steps: Sequence[Step], before: Health, now: Health, *, is_last: bool) -> Iterator[str]:
    """Yields what shows that the nodes are not in sync, or that the cluster is worse than before."""
    if now.cluster is None or now.error:
        yield f"the cluster does not answer: {now.error}"
        return
    if not now.has_controller:
        yield "the cluster has no controller"
    replaced = _replaced_voters(now)
    for name in sorted({step.node.name for step in steps if _must_be_in_sync(step)} - replaced):
        if name not in now.live_nodes & now.answering_nodes:
            yield f"{name} has not joined the cluster, or does not answer"
        elif any(name in each.missing and each.leader and not each.moving for each in now.cluster.unhealthy):
            yield f"{name} is not in sync"
    known = {(finding.code, finding.subject) for finding in before.findings}
    # A failing service moves on, and fails again on nodes that lack the correction. `unsteady_services` judges it.
    known |= {("service_failing", f"{name}@{node}") for name in _failed(before) for node in now.live_nodes}
    ignored = {*_FOR_THE_OWNER, *_NOT_DOING_ITS_JOB, *_OF_THE_PAST, *(() if is_last else _WHILE_ROLLING)}
    for finding in now.findings:
        is_new = before.has_controller and (finding.code, finding.subject) not in known
        if is_new and finding.unhealthy and finding.code not in ignored and finding.subject not in replaced:
            yield finding.sentence


def failing_parts(before: Health, now: Health, changed_apps: Collection[str] = ()) -> list[Finding]:
    """Returns the findings about failing apps, bridges and views, if they are new or of a changed app."""
    known = {(finding.code, finding.subject) for finding in before.findings if finding.unhealthy}
    known -= {("app_failing", app) for app in changed_apps}
    failing = [each for each in now.findings if each.code in _NOT_DOING_ITS_JOB and each.unhealthy]
    return [each for each in failing if (each.code, each.subject) not in known]


def unsteady_services(steps: Sequence[Step], before: Health, now: Health) -> list[ServiceDescription]:
    """Returns the copies that the steps have started, and that have not run for long enough."""
    return [copy for copy in _watched(steps, before, now) if not _is_steady(copy)]


def moved_after_failing(steps: Sequence[Step], before: Health, now: Health, seconds: float) -> list[ServiceDescription]:
    """Returns the copies that have exited in the last `seconds`, and whose service has moved to another node.

    Such a service seems to work, because the other node still has the old files.
    """
    idle = [copy for copy in _watched(steps, before, now) if copy.state == "standby"]
    exited = [copy for copy in idle if copy.last_exit_ago is not None and copy.last_exit_ago < seconds]
    return [copy for copy in exited if copy.name not in _broken(before)]


def recovering_services(now: Health) -> set[str]:
    """Returns the services that run again, but still have the state `failing`."""
    return {copy.name for copy in now.services if copy.state == "failing" and not copy.schedule} - _broken(now)


def changed_but_stopped(steps: Sequence[Step], now: Health) -> set[str]:
    """Returns the changed services that have not started, because somebody has stopped them."""
    changed = {name for step in steps for name in step.services}
    return changed & {copy.name for copy in now.services if copy.state == "stopped"}


def _broken(health: Health) -> set[str]:
    return {copy.name for copy in health.services if copy.state in ("failing", "restarting") and not _is_steady(copy)}


def _failed(health: Health) -> set[str]:
    """Returns the services that fail, or have failed on some node."""
    subjects = [finding.subject for finding in health.findings if finding.code == "service_failing"]
    return _broken(health) | {subject.rpartition("@")[0] for subject in subjects}


def _watched(steps: Sequence[Step], before: Health, now: Health) -> list[ServiceDescription]:
    broken = _broken(before)
    watched = set()
    for step in steps:
        restarted = set(step.node.wanted.services) - broken if step.restart else set()
        edited = step.services if step.node.outlines else ()
        if step.node.name not in _replaced_voters(now):
            watched |= {(name, step.node.name) for name in (*restarted, *edited)}
    return [copy for copy in now.services if (copy.name, copy.node) in watched]


def keeps_exiting(copy: ServiceDescription, first: Health) -> bool:
    """Returns whether a copy has failed repeatedly since the first look after its switch."""
    counts = [each.restarts or 0 for each in first.services if (each.name, each.node) == (copy.name, copy.node)]
    return copy.state == "failing" and (copy.restarts or 0) >= sum(counts) + 3


def _is_steady(copy: ServiceDescription) -> bool:
    if copy.schedule or copy.state in ("standby", "stopped"):
        return True
    # A repaired service keeps the state `failing` for a while, so only its process counts.
    return copy.pid is not None and (copy.age or 0) >= STEADY_S


def _must_be_in_sync(step: Step) -> bool:
    return bool(step.restart) or step.node.record.unconfirmed is not None


def _replaced_voters(now: Health) -> set[str]:
    return {finding.subject for finding in now.findings if finding.code == "other_disk"}
