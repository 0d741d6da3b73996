"""Groups a cluster's findings by their cause, for people. Programs get every finding. Pure.

One fault often causes many findings. If a node is down, each topic that waits for it has a finding `no_leader`, and an
operator should see these as consequences of `node_down`. `_possible_causes` and the tables below say which findings can
explain which. Each finding gets the best cause that makes no cycle, and is listed under the root of that chain. A mere
warning is never the cause of an unhealthy finding.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zbroker.client.records import ClusterDescription, Finding, ServiceDescription

_DISK_FAULTS = ("disk_stalled", "disk_full", "limit_reached")
_ABSENCES = ("not_upgraded", "other_disk", "other_cluster", "waiting")
_STALLS = ("no_controller", "no_leader", *_DISK_FAULTS)
MQTT_NOT_SERVING = "mqtt_not_serving"

CAUSES_WITH_SAME_SUBJECT = {
    "waiting": ("other_disk", "other_cluster"),
    "node_down": (*_ABSENCES, *_DISK_FAULTS),
    "never_there": _ABSENCES,
    "not_in_sync": _DISK_FAULTS,
    "not_voting": ("not_in_sync",),
    "node_busy": ("disk_stalled",),
    "queue_dead_jobs": ("queue_full",),
    "queue_holds_retention": ("queue_full", "queue_dead_jobs"),
}
"""For a code, the codes that explain it if they are about the same node or queue."""
CAUSES_WITH_ANY_SUBJECT = {
    "no_leader": ("no_controller",),
    "waiting": ("no_controller",),
    "service_not_running": ("no_controller",),
    "services_differ": ("services_not_reloaded", "files_differ"),
    "app_drops_late": ("clocks_differ",),
}
ONE_DEPLOYMENT = ("services_differ", "services_not_reloaded", "app_not_running")
"""The services share their files, so all findings with one of these codes have one remedy."""
ONE_SERVICE = ("service_failing", "service_waiting")
"""Codes whose subject is `SERVICE@NODE`. The copies of one service have one cause."""


def needs_services(cluster: ClusterDescription) -> bool:
    """Returns whether `group_by_cause` can group more findings if it gets the services."""
    has_idle_service = any(finding.code == "service_not_running" for finding in cluster.findings)
    return has_idle_service and not all(node.alive for node in cluster.nodes)


def group_by_cause(
    cluster: ClusterDescription, services: Sequence[ServiceDescription] = ()
) -> dict[Finding, list[Finding]]:
    """Returns each cause with its consequences, in the cluster's order. Each finding occurs once.

    A finding that is unhealthy is never the consequence of a mere warning. Of findings with one code and a cause that
    no finding names, such as a wrong line, the first finding stands for the cause.
    """
    causes: dict[Finding, Finding] = {}
    for finding in cluster.findings:
        for cause in _possible_causes(finding, cluster, services):
            if (cause.unhealthy or not finding.unhealthy) and _root(cause, causes) != finding:
                causes[finding] = cause
                break
    groups: dict[Finding, list[Finding]] = {finding: [] for finding in cluster.findings if finding not in causes}
    for consequence in causes:
        groups[_root(consequence, causes)].append(consequence)
    return groups


def _root(finding: Finding, causes: dict[Finding, Finding]) -> Finding:
    while finding in causes:
        finding = causes[finding]
    return finding


def _possible_causes(
    finding: Finding, cluster: ClusterDescription, services: Sequence[ServiceDescription]
) -> Iterator[Finding]:
    """Yields the findings that would explain a finding, the best explanation first."""
    findings = cluster.findings
    for code in CAUSES_WITH_SAME_SUBJECT.get(finding.code, ()):
        yield from (other for other in findings if (other.code, other.subject) == (code, finding.subject))
    if missing := _missing_nodes(finding, cluster, services):
        yield from (other for other in findings if other.code in ("node_down", *_ABSENCES) and other.subject in missing)
    if finding.code in ("service_not_running", "app_not_running"):
        yield from (
            other for other in findings if (other.code, _service(other)) == ("service_failing", finding.subject)
        )
    if finding.code == MQTT_NOT_SERVING and not finding.command:
        # The servers wait for the active one, and that one for its topics.
        yield from (other for other in findings if other.code == MQTT_NOT_SERVING and other.command)
        yield from (other for code in _STALLS for other in findings if other.code == code)
    for code in CAUSES_WITH_ANY_SUBJECT.get(finding.code, ()):
        yield from (other for other in findings if other.code == code)
    for other in findings:
        if other == finding:
            break
        if other.code == finding.code and _have_one_cause(finding, other, cluster):
            yield other


def _missing_nodes(finding: Finding, cluster: ClusterDescription, services: Sequence[ServiceDescription]) -> set[str]:
    """Returns the nodes without which a topic or a service cannot work."""
    if finding.code == "no_leader":
        return {node for part in cluster.unhealthy if part.topic == finding.subject for node in part.waiting_for}
    if finding.code == "service_not_running":
        nodes = {copy.node for copy in services if copy.name == finding.subject}
        if not any(node.alive and not node.drained for node in cluster.nodes if node.name in nodes):
            return nodes
    return set()


def _have_one_cause(finding: Finding, other: Finding, cluster: ClusterDescription) -> bool:
    """Returns whether two findings with the same code have the same cause."""
    if finding.code in ONE_SERVICE:
        return _service(finding) == _service(other)
    if finding.code == "node_down":
        hosts = [node.host for node in cluster.nodes if node.name in (finding.subject, other.subject)]
        is_host_up = any(node.alive for node in cluster.nodes if node.host in hosts)
        return len(set(hosts)) == 1 and not is_host_up
    return finding.code in (*ONE_DEPLOYMENT, MQTT_NOT_SERVING)


def _service(finding: Finding) -> str:
    return finding.subject.rpartition("@")[0]
