"""Decides which evidence for findings a node saves, and takes it over again at the node's next start.

Some findings are about the past: an app has dropped records, a bridge has set some aside, or a client has sent records
that do not fit a schema. The node knows that only from reports and counts in its memory. If the machine reboots, the
program restarts too and cannot report it again, so the finding would vanish although nothing was solved.

Times are saved as ages, since the monotonic clock begins anew. This module touches no file:
`zbroker.node.disk.reports_file` writes `ReportSaver.saved`.
"""

from __future__ import annotations

import msgspec

from zbroker.core.broker.health.failing_parts import SavedPart
from zbroker.core.broker.health.health_monitor import HealthMonitor
from zbroker.core.broker.health.late_drops import LateDrops
from zbroker.core.broker.health.outbox_clocks import SavedClock
from zbroker.core.broker.health.schema_violations import SavedViolations
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.protocol.messages import BridgeDrops

SAVE_INTERVAL_MS = 60_000
"""How often findings that go on are saved again. A finding's begin and its end are saved at once."""
MISSED_MAX_MS = 300_000
"""If the cluster has run for longer since the save, the node may have missed a retry. A reboot takes less."""


class SavedReports(msgspec.Struct, frozen=True, kw_only=True):
    """The reports behind a node's findings. Ages count back from the save.

    Attributes:
        wall_time: the node's clock at the save, in ms since the epoch.
        run_time: the cluster's run time at the save, in ms.
        late_drops: see `Handshake`.
        late_causes: see `Handshake`.
        failing_parts: the pipelines and bridges that fail.
        bridge_drops: each dropping bridge's topic and its last report.
        schema_violations: the topics with recent misfits.
        outbox_clocks: the devices whose clocks differ.
        disk_baselines: see `DiskShare`. Without them, each restart would give a flood half of what is left.
    """

    wall_time: int
    run_time: int
    late_drops: dict[str, list[int]] = {}
    late_causes: dict[str, str] = {}
    failing_parts: list[SavedPart] = []
    bridge_drops: list[tuple[str, BridgeDrops]] = []
    schema_violations: list[SavedViolations] = []
    outbox_clocks: list[SavedClock] = []
    disk_baselines: dict[str, int] = {}


class ReportSaver:
    """One node's saved reports. `now` is monotonic ms.

    Attributes:
        saved: what belongs into the node's file; None without a finding. The node sets it from the file at its start.
    """

    def __init__(self, quorum: MetadataQuorum, health: HealthMonitor, late_drops: LateDrops) -> None:
        self.saved: SavedReports | None = None
        self._quorum = quorum
        self._late_drops = late_drops
        self._health = health
        self._saved_at = 0
        self._saved_outline: tuple[object, ...] = ()

    def restore(self, now: int, wall: int) -> None:
        """Takes over the saved reports. Call it when the node begins to serve, and so knows the cluster's run time."""
        saved = self.saved
        if saved is None:
            return
        # A machine without a battery may start with a clock that is behind.
        passed_ms = max(0, wall - saved.wall_time)
        saved_at = now - passed_ms
        late_drops = {app: [age + passed_ms for age in ages] for app, ages in saved.late_drops.items()}
        self._late_drops.on_handshake(late_drops, now, saved.late_causes)
        for topic, drops in saved.bridge_drops:
            self._health.dropping_bridges.add(topic, drops, saved_at)
        for clock in saved.outbox_clocks:
            self._health.outbox_clocks.add(clock.owner, clock.writer, clock.lead_ms, saved_at - clock.age_ms)
        self._health.schema_violations.restore(saved.schema_violations, saved_at)
        if saved.disk_baselines:
            self._health.disk_share.restore(saved.disk_baselines)
        is_alone = len(self._quorum.cluster_state.nodes) == 1
        if is_alone or self._quorum.cluster_clock.run_time <= saved.run_time + MISSED_MAX_MS:
            self._health.failing_parts.restore(saved.failing_parts, now, saved_at)

    def on_second(self, now: int, wall: int) -> None:
        """Saves the reports if a finding has begun or ended, or if the last save is old."""
        if self._outline(now) != self._saved_outline or now >= self._saved_at + SAVE_INTERVAL_MS:
            self.save(now, wall)

    def save(self, now: int, wall: int) -> None:
        """Replaces `saved` with the present reports."""
        self._saved_at = now
        self._saved_outline = self._outline(now)
        if not any(self._saved_outline):
            self.saved = None
            return
        self.saved = SavedReports(
            wall_time=wall,
            run_time=self._quorum.cluster_clock.run_time,
            late_drops=self._late_drops.ages(now),
            late_causes=self._late_drops.causes(),
            failing_parts=self._health.failing_parts.to_save(now),
            bridge_drops=self._health.dropping_bridges.to_save(now),
            schema_violations=self._health.schema_violations.to_save(now),
            outbox_clocks=self._health.outbox_clocks.to_save(now),
            disk_baselines=dict(self._health.disk_share.baselines or {}),
        )

    def _outline(self, now: int) -> tuple[object, ...]:
        """Returns which findings there are, without the counts and the errors, which may change every second."""
        health = self._health
        return (
            self._late_drops.dropping_apps(now),
            {(part.app, part.name, part.topic, bool(part.key)) for part in health.failing_parts.failing(now)},
            {(bridge.topic, bridge.name) for bridge in health.dropping_bridges.dropping(now)},
            {one.topic for one in health.schema_violations.reports(self._quorum.cluster_state, now)},
            {clock.owner for clock in health.outbox_clocks.differing(now)},
            len(health.disk_share.baselines or ()),
        )
