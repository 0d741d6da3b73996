"""Decides the *allowance*: how much longer than usual this node waits before it takes another node for dead.

On an overloaded or swapping machine, a process can stand still for seconds. With fixed timeouts, the nodes would take
each other for dead again and again, and spend their time on elections. With timeouts that are always long, every real
fail-over would be slow. So the timeouts grow only after such a stall has been seen: by `PAUSE_FACTOR` times its length,
up to `ALLOWANCE_MAX_MS`.

A *pause* is a time of more than an election timeout in which a node stood still or was not heard, and after which the
same process went on. So a node that was killed and started again has not paused. Each node goes by the pauses that it
sees itself. Nodes need not agree, since the safety of records never depends on a timeout.

After a single pause, the allowance lasts for one election timeout. That lets a node hear the others before it judges
them, and is over before the next fail-over is due. It lasts for `BUSY_MS` if the same node keeps pausing.

Owns the evidence. Never acts on it: the owner of each timeout adds the allowance.
"""

from __future__ import annotations

from typing import NamedTuple

from zbroker.core.broker.cluster.peer_connections import LINKED_HANDSHAKE_MS
from zbroker.core.broker.interfaces import BrokerSettings

PAUSE_FACTOR = 3
"""The allowance as a multiple of a pause. An answer may wait for a pause of each of two nodes, and pauses vary."""
ALLOWANCE_MAX_MS = 20_000
PAUSE_MAX_MS = 10_000
"""A node that is away for longer is not waited for: the others are better off without it."""
AGAIN_MS = 2000
"""Two pauses are in a row if the node runs for less than this between them. A longer time is enough to rejoin."""
BUSY_PAUSES = 3
"""So many pauses in a row make a node busy. Two may be separate faults, one at each end of a link."""
BUSY_MS = 30_000
"""How long the pause of a busy node counts."""


class _Pause(NamedTuple):
    node: str
    length: int
    ended_at: int
    in_a_row: int

    @property
    def is_of_busy_node(self) -> bool:
        return self.in_a_row >= BUSY_PAUSES


class Pauses:
    """The recent pauses of this node and its peers.

    Attributes:
        allowance: ms; 0 in a healthy cluster.
        only_paused: the node whose pauses alone cause the allowance; None if no node or several nodes have paused.
    """

    def __init__(self, settings: BrokerSettings) -> None:
        self.allowance = 0
        self.only_paused: str | None = None
        self._settings = settings
        self._shortest = settings.election_timeout
        self._counted: list[_Pause] = []
        self._latest: dict[str, _Pause] = {}
        self._ran_at = 0
        self._heard: dict[str, tuple[int, int]] = {}
        """The incarnation and the time of each peer's last message."""
        self._heartbeat_at: dict[str, int] = {}

    @property
    def busy_nodes(self) -> list[str]:
        """Returns the nodes that have lately paused several times in a row."""
        return sorted({pause.node for pause in self._counted if pause.is_of_busy_node})

    def on_tick(self, controller: str | None, now: int) -> None:
        """Notices a pause of this node, and lets the allowance shrink."""
        self._on_running(now)
        if controller not in (None, self._settings.node):  # no other node owes this one a heartbeat
            self._heartbeat_at = {peer: at for peer, at in self._heartbeat_at.items() if peer == controller}
        if self._counted:
            self._update_allowance(now)

    def on_heard(self, peer: str, incarnation: int, now: int) -> None:
        """Notices whether a peer's message ends a pause."""
        self._on_running(now)
        node = self._settings.node
        known, heard_at = self._heard.get(peer, (None, now))
        self._heard[peer] = (incarnation, now)
        silence = now - heard_at
        if silence <= self._shortest or incarnation != known:
            return
        had_heartbeats = peer in self._heartbeat_at and heard_at - self._heartbeat_at[peer] <= self._shortest
        if not had_heartbeats:
            silence -= LINKED_HANDSHAKE_MS  # two followers may exchange nothing but handshakes
        own = self._latest.get(node)
        if own is not None and own.ended_at > heard_at:
            silence -= own.length
        if silence > self._shortest:
            self._add(peer, silence, heard_at, now)

    def on_heartbeat(self, peer: str, now: int) -> None:
        """Notes a heartbeat of the metadata's leader, or the answer to one. The next is then due in a moment."""
        self._heartbeat_at[peer] = now

    def _on_running(self, now: int) -> None:
        if now - self._ran_at > self._shortest and self._heard:
            self._add(self._settings.node, now - self._ran_at, self._ran_at, now)
        self._ran_at = now

    def _add(self, node: str, length: int, began_at: int, now: int) -> None:
        previous = self._latest.get(node)
        before = previous.in_a_row if previous is not None and began_at - previous.ended_at < AGAIN_MS else 0
        pause = _Pause(node, length, now, before + 1)
        self._latest[node] = pause
        if length <= PAUSE_MAX_MS:
            self._counted.append(pause)
            self._update_allowance(now)

    def _update_allowance(self, now: int) -> None:
        self._counted = [pause for pause in self._counted if now < self._counts_until(pause)]
        longest = max((pause.length for pause in self._counted), default=0)
        self.allowance = min(PAUSE_FACTOR * longest, ALLOWANCE_MAX_MS)
        nodes = {pause.node for pause in self._counted}
        self.only_paused = nodes.pop() if len(nodes) == 1 else None

    def _counts_until(self, pause: _Pause) -> int:
        return pause.ended_at + (BUSY_MS if pause.is_of_busy_node else self._settings.election_timeout)
