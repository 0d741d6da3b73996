"""The part that is a device with an outbox."""

from __future__ import annotations

from plant.clients import CLIENTS, Producer


class Outbox(Producer):
    """After a restart it is given again what was not reported as saved."""

    name = "outbox"
    title = "producer with an outbox"

    def command(self):
        return [CLIENTS, "produce_through_outbox", self.name]

    def is_settled(self):
        """A saved message is not uploaded yet, and a backup or an image must not come between."""
        return super().is_settled() and (not self._messages or self._messages[-1].number in self.results())
