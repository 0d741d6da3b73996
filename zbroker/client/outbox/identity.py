"""Detects that an outbox's file has been copied or moved since a producer last opened it. Pure.

Devices are often set up by cloning one SD card, with the outbox on it. Such a copy matters for two reasons:

- It has the original's waiting records. Both devices upload them, so they may be stored twice. A copy cannot be told
  from a move, after which the upload is right. So the caller uploads them in both cases, and logs a warning.
- It has the original's `first_epoch`. That is a random number from which the outbox counts up its batches' producer
  epochs. An outbox gets a new producer id at each start, and a partition takes all ids with the same first epoch for
  one outbox's. It remembers only the newest of them long enough to recognise a batch that is repeated months later. Two
  devices with one number would displace each other there, so a copy draws a new number.

The file therefore stores its location, which consists of three kinds of *facts* that copying does not carry along: the
file's inode number, the board's serial numbers, and the MAC addresses of the network adapters. Another inode number
shows a copied file. Other serial numbers or addresses show a cloned disk, on which the inode number is the same.

A fact is compared only if it was stored and can also be read now. So an unplugged USB adapter, or a serial number that
only root may read, is no change. For example, with the stored addresses {eth0: A, wlan0: B}, finding {eth0: A} is no
change, but {eth0: C} means other hardware.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

import msgspec

from zbroker.protocol.outbox_epochs import FIRST_EPOCHS


class OutboxLocation(msgspec.Struct, frozen=True):
    """The file and the hardware that hold an outbox. `zbroker.base.system.identity` reads these facts.

    `file_number` is the inode number, or None if the file system does not keep it across mounts. `board_ids` has the
    serial numbers by their source, and `adapter_addresses` the MAC addresses by the interface's name.
    """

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
    """Returns whether both dicts have a name in common, but no value.

    Values are compared regardless of their names, because network adapters may swap their names at a boot.
    """
    return not now.keys().isdisjoint(earlier) and set(now.values()).isdisjoint(earlier.values())


class Identity(msgspec.Struct, frozen=True):
    """What an outbox stores about itself: the number by which partitions recognise it, and its last location."""

    first_epoch: Annotated[int, msgspec.Meta(ge=FIRST_EPOCHS.start, lt=FIRST_EPOCHS.stop)]
    place: OutboxLocation


def identify(saved: Identity | None, place: OutboxLocation, random: Callable[[], float]) -> tuple[Identity, str]:
    """Returns the identity to store, and the words of `difference_from` for a changed location.

    A new outbox, or one whose location differs, gets a new `first_epoch`. `random` returns a number from 0 to below 1.
    """
    difference = "" if saved is None else place.difference_from(saved.place)
    if saved is None or difference:
        return Identity(FIRST_EPOCHS[int(random() * len(FIRST_EPOCHS))], place), difference
    return Identity(saved.first_epoch, place.completed_by(saved.place)), ""
