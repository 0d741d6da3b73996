"""The client ids under which apps, views and bridges write. The console recognises these parts by them. Pure."""

from __future__ import annotations

import re
from typing import NamedTuple

APP_PREFIX = "zbroker-app-"
VIEW_PREFIX = "zbroker-view-"
MQTT_SERVER = "zbroker-mqtt"
NOTIFY = "zbroker-notify"
BRIDGE = "zbroker-bridge"
"""Also the whole id of a bridge that reads without a group."""
BRIDGE_READER_PREFIX = f"{BRIDGE} to "
"""The id of a group's member goes on with the bridge's sink."""

_BRIDGE_WRITER = re.compile(
    rf"{BRIDGE}(?: from (?P<source>\w+:.+)|(?: (?P<name>.+?))??(?: of group (?P<group>.+))?)", re.DOTALL
)


class BridgeWriter(NamedTuple):
    """A bridge that writes to a topic.

    >>> BridgeWriter("feed").client_id, BridgeWriter(source="sub:tcp://press:5556").client_id
    ('zbroker-bridge feed', 'zbroker-bridge from sub:tcp://press:5556')
    >>> parse_bridge_writer(BridgeWriter("copy", group="to hall 2").client_id)
    BridgeWriter(name='copy', source='', group='to hall 2')

    Attributes:
        name: its name in a file of bridges, or that of its service.
        source: tells bridges without a name or a group apart.
        group: the group in which it reads the same cluster.
    """

    name: str = ""
    source: str = ""
    group: str = ""

    @property
    def client_id(self) -> str:
        """The id of the bridge's producers. A node keeps only its beginning, if it is long."""
        words = [BRIDGE]
        if self.name:
            words.append(self.name)
        if self.group:
            words.append(f"of group {self.group}")
        elif self.source and not self.name:
            words.append(f"from {self.source}")
        return " ".join(words)


def parse_bridge_writer(client_id: str) -> BridgeWriter | None:
    """Returns the bridge that writes under a client id, or None if the id is no bridge's."""
    found = _BRIDGE_WRITER.fullmatch(client_id)
    return BridgeWriter(**found.groupdict("")) if found else None
