"""Counts for how long a node's MQTT server has accepted no clients, for the finding `mqtt_not_serving`.

Every fail-over of the MQTT server causes a short outage, which needs no operator. So only a long one is a finding.
"""

from __future__ import annotations

import msgspec

NOT_SERVING_S = 30.0
"""The seconds after which an outage is a finding. A fail-over takes far less."""
STEP_MAX_S = 1.0
"""The most seconds that one call adds, so that a pause of the whole machine does not look like an outage."""


class MqttOutage(msgspec.Struct):
    """For how long a node's MQTT server has accepted no clients, and the last cause that was known."""

    seconds: float = 0.0
    problem: str = ""
    command: str = ""

    @property
    def is_finding(self) -> bool:
        """Whether the outage has lasted long enough for a finding."""
        return self.seconds >= NOT_SERVING_S

    def extend(self, seconds: float, problem: str, command: str) -> None:
        """Adds time without service. A server that is just being restarted knows no cause, so the last one stays."""
        self.seconds += min(seconds, STEP_MAX_S)
        if problem:
            self.problem, self.command = problem, command
