"""Remembers which `one_of` services have failed on this node, even after they have moved to other nodes.

The controller chooses a node for each such service, and avoids the nodes on which it has failed. It learns that from
the outcome that each node reports: `failing` if the service fails here now, `failed` if it has failed here earlier, and
`steady` once it has run here for long enough. A changed service, which has a new digest, begins without an outcome.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from zbroker.base.service_reports import FAILING_WINDOW_S, RECOVERED_S
from zbroker.core.metadata.health.service_checks import FailingService
from zbroker.protocol.messages import ServiceCopy
from zbroker.protocol.peer_messages import ServiceOutcome

JUST_STARTED_MS = 3000
"""A failing service whose process is older than this may have recovered, and is not moved until it ends again."""


class Failures:
    """The failures on one node.

    Attributes:
        outcomes: what the node reports to the other nodes, by service.
        started: the services that have run here for `RECOVERED_S` and do not fail. The node reports these too.
        unresolved: the failures of services that have not run steadily on any node since, by service.
    """

    def __init__(self) -> None:
        self.outcomes: dict[str, ServiceOutcome] = {}
        self.started: list[str] = []
        self.unresolved: dict[str, FailingService] = {}
        self._digests: Mapping[str, str] = {}

    def update(
        self,
        digests: Mapping[str, str],
        copies: Sequence[ServiceCopy],
        failing: Sequence[FailingService],
        steady_elsewhere: Collection[str],
        started_elsewhere: Collection[str],
    ) -> None:
        """Takes the present state of the node's copies.

        Args:
            digests: of the `one_of` services that are not stopped. A service with a new digest has no past.
        """
        ages = {copy.name: copy.age for copy in copies if copy.pid is not None}
        failures = {failure.name: failure for failure in failing}
        outcomes: dict[str, ServiceOutcome] = {}
        for name, digest in digests.items():
            if digest != self._digests.get(name):
                continue
            age = ages.get(name, 0)
            if age >= FAILING_WINDOW_S * 1000:
                outcomes[name] = "steady"
            elif name in failures and age < JUST_STARTED_MS:
                outcomes[name] = "failing"
            elif name in failures or has_failed(self.outcomes.get(name)):
                outcomes[name] = "failed"
        self._digests = digests
        self.outcomes = outcomes
        self.started = [name for name in digests if ages.get(name, 0) >= RECOVERED_S * 1000 and name not in failures]
        started = {*self.started, *started_elsewhere}
        self.unresolved = {
            name: failure
            for name, failure in (self.unresolved | failures).items()
            if has_failed(outcomes.get(name))
            and name not in steady_elsewhere
            and not (failure.ends_at_start and name in started)
        }


def has_failed(outcome: ServiceOutcome | None) -> bool:
    """Returns whether an outcome is a present or an earlier failure."""
    return outcome in ("failing", "failed")
