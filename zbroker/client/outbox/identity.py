"""Which outbox a file is, and whether the file has been copied or moved since a producer last opened it. Pure.

A fact counts only if both the file and the present have it. So an adapter that is unplugged, or a serial number that
only root may read, is no change.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

import msgspec

from zbroker.protocol.outbox_epochs import FIRST_EPOCHS


class OutboxLocation(msgspec.Struct, frozen=True):
    """Where an outbox is. `zbroker.base.system.identity` finds these facts."""

    file_number: int | None
    board_ids: dict[str, str]
    adapter_addresses: dict[str, str]

    def difference_from(self, earlier: OutboxLocation) -> str:
        """Returns what has changed, for a warning's sentence, or an empty string."""
        if _differ(self.board_ids, earlier.board_ids) or _differ(self.adapter_addresses, earlier.adapter_addresses):
            return "on other hardware"
        if self.file_number and earlier.file_number and self.file_number != earlier.file_number:
            return "in another file"
        return ""

    def completed_by(self, earlier: OutboxLocation) -> OutboxLocation:
        """Returns this place, with the earlier facts that cannot be read at present."""
        return OutboxLocation(
            self.file_number or earlier.file_number,
            earlier.board_ids | self.board_ids,
            earlier.adapter_addresses | self.adapter_addresses,
        )


def _differ(now: dict[str, str], earlier: dict[str, str]) -> bool:
    """Returns whether there is something to compare, and no value has stayed. Adapters may swap their names."""
    return not now.keys().isdisjoint(earlier) and set(now.values()).isdisjoint(earlier.values())


class Identity(msgspec.Struct, frozen=True):
    """What an outbox remembers of itself. By `first_epoch`, a partition knows which producer ids are one outbox's."""

    first_epoch: Annotated[int, msgspec.Meta(ge=FIRST_EPOCHS.start, lt=FIRST_EPOCHS.stop)]
    place: OutboxLocation


def identify(saved: Identity | None, place: OutboxLocation, random: Callable[[], float]) -> tuple[Identity, str]:
    """Returns an outbox's identity from now on, and how its place has changed. A copy becomes an outbox of its own."""
    difference = "" if saved is None else place.difference_from(saved.place)
    if saved is None or difference:
        return Identity(FIRST_EPOCHS[int(random() * len(FIRST_EPOCHS))], place), difference
    return Identity(saved.first_epoch, place.completed_by(saved.place)), ""
