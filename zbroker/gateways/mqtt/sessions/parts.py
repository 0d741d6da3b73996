"""Puts the parts of the active server's memory together.

A take-over builds one `Parts`. The modules that need many of the parts, such as a connection and the code that saves
and restores the snapshot, get this object instead of each part.
"""

from __future__ import annotations

from zbroker.gateways.mqtt.clock import RunClock
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.sessions.accounts import Accounts
from zbroker.gateways.mqtt.sessions.changes import Changes
from zbroker.gateways.mqtt.sessions.delivering import Delivering
from zbroker.gateways.mqtt.sessions.denials import Denials
from zbroker.gateways.mqtt.sessions.history import History
from zbroker.gateways.mqtt.sessions.intake import Intake
from zbroker.gateways.mqtt.sessions.link import Links
from zbroker.gateways.mqtt.sessions.presence import Presence
from zbroker.gateways.mqtt.sessions.retained import Retained
from zbroker.gateways.mqtt.sessions.sending import Sending
from zbroker.gateways.mqtt.sessions.subscriptions import Subscriptions
from zbroker.gateways.mqtt.sessions.tree import Tree
from zbroker.gateways.mqtt.sessions.wills import Wills
from zbroker.gateways.mqtt.store.log import Log
from zbroker.gateways.mqtt.store.saver import Saver


class Parts:
    """The active server's memory.

    Attributes:
        time_offset: added to the run clock's time, it gives the *active time*, in which the snapshot has its times:
            for how many seconds the cluster has had an active MQTT server.
        erasure_ids: by topic, the last erasure whose records have left the table.
    """

    def __init__(self, log: Log, saver: Saver, accounts: Accounts, clock: RunClock, limits: Limits) -> None:
        self.host = log.requests.tasks.host
        self.events = log.requests.events
        self.log = log
        self.saver = saver
        self.accounts = accounts
        self.clock = clock
        self.limits = limits
        self.time_offset = 0.0
        self.erasure_ids: dict[str, str] = {}
        self.links = Links(self.host)
        self.intake = Intake(clock, limits.arriving_bytes)
        self.history = History()
        self.tree = Tree()
        self.changes = Changes(saver)
        self.retained = Retained(saver, log.origins, self.events, limits)
        self.subscriptions = Subscriptions(self.tree, log, self.changes, self.events, limits)
        self.sending = Sending(self.host, self.changes, self.subscriptions.shares, self.events)
        self.delivering = Delivering(
            log, self.tree, self.retained, self.sending, self.changes, self.history, clock, limits
        )
        self.denials = Denials(log)
        self.wills = Wills(log, self.changes, self.denials, clock)
        self.presence = Presence(
            log, self.changes, self.subscriptions, self.sending, self.delivering, self.wills, clock, limits
        )

    def is_troubled(self) -> bool:
        """Returns whether a client might give up its connection now because of the server or the cluster."""
        return self.clock.was_paused() or self.saver.writer.is_stalled() or self.log.is_stalled()
