"""Tracks which sessions belong in the snapshot, and has them saved when they change.

A session belongs there if it outlasts its connection or has a will. Most changes are saved within a second. But a
packet such as SUBACK promises the client a state, so it is held back until that state is saved: otherwise a fail-over
could undo what the client was promised.
"""

from __future__ import annotations

from zbroker.gateways.mqtt.sessions.census import Census
from zbroker.gateways.mqtt.sessions.session import Session, Share
from zbroker.gateways.mqtt.store.saver import Saver


class Changes:
    """Tells the saver of changed sessions.

    Attributes:
        saved: by key, the sessions that outlast their connection or have a will.
        census: who holds them.
    """

    def __init__(self, saver: Saver) -> None:
        self.saver = saver
        self.saved: dict[bytes, Session] = {}
        self.census = Census()
        saver.on_size = self.census.resize

    def track(self, session: Session) -> None:
        """Notes that a session's expiry or will has changed, and has the session saved or removed within a second."""
        if session.expiry or session.will is not None:
            self.saved[session.key] = session
            self.census.put(session, self.saver.size_of(session.key))
        elif self.saved.get(session.key) is session:
            self.forget(session.key)
        if self.concerns(session):
            self.saver.changed[session.key] = None

    def forget(self, key: bytes) -> None:
        """Takes a key out of the saved sessions, if it is among them."""
        self.saved.pop(key, None)
        self.census.discard(key)

    def concerns(self, session: Session) -> bool:
        """Returns whether the snapshot has or is to have a session's key."""
        return session.key in self.saved or self.saver.is_stored(session.key)

    def save_soon(self, session: Session) -> None:
        """Has a persistent session saved within a second."""
        if session.expiry:
            self.saver.changed[session.key] = None

    def send_when_saved(self, session: Session, packet: bytes, *shares: Share) -> None:
        """Sends a packet once the state that it reveals would survive a fail-over."""
        link = session.link
        assert link is not None
        for share in shares:
            if self.concerns(share):
                self.saver.save_now(share.key)
        if session.expiry or any(map(self.concerns, shares)):
            link.hold()
            self.saver.save_now(session.key, link.release)
        link.send(packet)
