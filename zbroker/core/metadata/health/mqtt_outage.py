"""The clock of the time in which a node's MQTT server accepts no clients."""

from __future__ import annotations

import msgspec

NOT_SERVING_S = 30.0
"""Far longer than a fail-over."""
STEP_MAX_S = 1.0
"""A pause of the whole machine counts as so much."""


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
