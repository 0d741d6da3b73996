"""Decides whether a finding that is no longer listed has ended. Pure.

Most findings are known to a single node, their *witness*, and vanish from the list when that node stops answering.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zbroker.client.records import ClusterDescription

KNOWN_TO_ALL = frozenset({
    "no_controller", "no_leader", "node_down", "one_copy", "voters_share_machine", "replicas_share_machine",
    "kafka_configs_differ", "service_not_running",
})  # fmt: skip
KNOWN_TO_SUBJECT = frozenset({
    "waiting", "disk_full", "disk_filling", "disk_stalled", "limit_reached", "records_set_aside", "no_keys",
    "gateway_failing",
    "other_disk", "not_voting", "not_in_sync", "node_busy", "services_not_reloaded", "service_failing",
    "service_waiting", "unreachable",
})  # fmt: skip
"""Codes whose subject is `NODE` or `SERVICE@NODE`. For a code in neither set, any node may be the witness."""


class Witnesses:
    """Remembers which nodes cannot be a finding's witness, because they were down whenever the finding was listed."""

    def __init__(self) -> None:
        self._ruled_out: dict[tuple[str, str], set[str]] = {}

    def observe(self, cluster: ClusterDescription) -> Callable[[str, str], bool]:
        """Returns a function that says for a code and a subject whether all possible witnesses have answered."""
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
            if code in KNOWN_TO_SUBJECT:
                return subject.rpartition("@")[2] not in unheard
            return unheard <= ruled_out.get((code, subject), set())

        return have_answered
