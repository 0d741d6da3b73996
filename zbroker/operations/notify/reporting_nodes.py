"""Decides whether a finding that is no longer listed has ended. Pure.

Most findings are known to a single node, their *reporting node*, and vanish from the list when that node stops
answering. A reporting node that has restarted needs time to notice some findings again.

Without this check, `zbroker notify` would report "resolved" whenever such a node goes down. A missing finding of
`KNOWN_TO_ALL` has ended. Any other counts as ended only if every node that may have reported it answers, and has run
for long enough (`MEMORY_S`). A finding that a service fails or waits also needs the service to have run steadily, or to
be scheduled, stopped or removed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from zbroker.base.service_reports import FAILING_ENDS, FAILING_WINDOW_S, RECOVERED_S

if TYPE_CHECKING:
    from zbroker.client.records import ClusterDescription, ServiceDescription

KNOWN_TO_ALL = frozenset({
    "no_controller", "no_leader", "node_down", "one_copy", "voters_share_machine", "replicas_share_machine",
    "lacks_replicas", "kafka_configs_differ", "service_not_running",
})  # fmt: skip
KNOWN_TO_SUBJECT = frozenset({
    "waiting", "disk_full", "disk_filling", "disk_stalled", "limit_reached", "records_set_aside", "no_keys",
    "gateway_failing", "mqtt_not_serving",
    "other_disk", "not_voting", "not_in_sync", "node_busy", "services_not_reloaded", "service_failing",
    "service_waiting", "unreachable", "certificate_ending", "node_slow",
})  # fmt: skip
"""Codes whose subject is `NODE` or `SERVICE@NODE`. For a code in neither set, any node may be the reporting node."""
MEMORY_S = {
    "disk_filling": 7200, "schema_violations": 3600, "app_failing": 600, "bridge_failing": 600, "mqtt_not_serving": 60,
    "queue_without_workers": 60, "bridge_dropping": 60, "certificate_ending": 60, "mqtt_filling": 60,
    "queue_stalled": 60, "app_drops_late": 7200, "outbox_clock_differs": 3600, "gateway_failing": 60, "node_busy": 60,
    "app_without_workers": 60, "app_may_be_wrong": 60, "view_failing": 60, "view_may_be_wrong": 60,
    "loads_filling": 60,
}  # fmt: skip
"""The seconds that a restarted node needs to notice these findings again."""
RECOVERED_STATES = {"service_failing": ("running", "waiting"), "service_waiting": ("running",)}
"""Findings that a restart or a move hides, and the states in which a service does not have them."""


class ReportingNodes:
    """Remembers which nodes cannot have reported a finding, because they were down whenever it was listed."""

    def __init__(self) -> None:
        self._ruled_out: dict[tuple[str, str], set[str]] = {}

    def observe(
        self, cluster: ClusterDescription, services: Sequence[ServiceDescription] | None
    ) -> Callable[[str, str], bool]:
        """Returns a function that says for a code and a subject whether all nodes that may report it have answered.

        Such a node must also have run for long enough to know of the finding.

        Args:
            services: None if the nodes did not say.
        """
        down = {node.name for node in cluster.nodes if not node.alive}
        unheard = down | {node.name for node in cluster.nodes if node.software is None}
        unheard |= {finding.subject for finding in cluster.findings if finding.code == "waiting"}
        ruled_out = {name: nodes & down for name, nodes in self._ruled_out.items() if unheard}
        for finding in cluster.findings:
            ruled_out.setdefault((finding.code, finding.subject), down)
        self._ruled_out = ruled_out

        def have_answered(code: str, subject: str) -> bool:
            if code in KNOWN_TO_ALL:
                return True
            if code in RECOVERED_STATES and (services is None or not _has_recovered(code, subject, services)):
                return False
            unsure = unheard | {node.name for node in cluster.nodes if (node.uptime or 0) < MEMORY_S.get(code, 0)}
            if code in KNOWN_TO_SUBJECT:
                return subject.rpartition("@")[2] not in unsure
            return unsure <= ruled_out.get((code, subject), set())

        return have_answered


def _has_recovered(code: str, subject: str, services: Sequence[ServiceDescription]) -> bool:
    """Returns whether a service runs steadily, or is stopped or removed. Nodes store the outcomes of scheduled runs."""
    name, _, node = subject.rpartition("@")
    known = [copy for copy in services if copy.state != "unknown"]  # the files may still list a forgotten node
    copies = [copy for copy in known if copy.name == name and (copy.one_of or copy.node == node)]
    if not copies or any(copy.schedule or copy.state == "stopped" for copy in copies):
        return True
    # A node that still has its count of restarts has not forgotten the failure, and so has ended the finding itself.
    remembers = any(copy.node == node and (copy.restarts or 0) >= FAILING_ENDS - 1 for copy in copies)
    needed_s = RECOVERED_S if remembers and code == "service_failing" else FAILING_WINDOW_S
    return any(copy.state in RECOVERED_STATES[code] and (copy.age or 0) >= needed_s for copy in copies)
