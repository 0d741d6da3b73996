"""The part that is a device with an outbox."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

from plant.clients import CLIENTS, Producer
from plant.outcomes import Event


class Outbox(Producer):
    """After a restart it is given again what was not reported as saved."""

    name = "outbox"
    title = "producer with an outbox"
    outcomes: ClassVar = {
        # On a slow machine, a request to the former topic may stay without an answer.
        Event.NEW_TOPIC: replace(Producer.outcome(Event.NEW_TOPIC), may_say="were sent to without an answer"),
    }

    def command(self):
        return [CLIENTS, "produce_through_outbox", self.name]

    def is_settled(self):
        """A saved message is not uploaded yet, and a backup or an image must not come between."""
        return super().is_settled() and (not self._messages or self._messages[-1].number in self.results())
