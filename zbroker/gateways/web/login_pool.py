"""Keeps the *logins* of `zbroker web`: each user's open clients of the cluster, which its requests share.

Opening them takes handshakes, so a login is kept for a while after its last request. But each client takes file
descriptors, here called *files*, and the process has a limited number of them. Without a bound, many users would leave
none for accepting HTTP connections. So `FileBudget` reserves up to half of the files for connections, and the others
are the clients' share.

When a new client does not fit into that share, `make_room` tries these steps in order:

- It waits for the logins that are being closed.
- It closes *idle* logins, which have no request in progress, the least recently used first.
- It *borrows*: the client takes files that are reserved for connections, but that the present connections do not need.
  The limit for connections is lower meanwhile. Each tick closes idle logins until the clients fit their share again.
- It waits for a login to become idle. Once there has been no room for `FULL_WAIT_S`, it raises `Overloaded`.

If the pool has no client at all, the new one is opened whatever the budget says.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from time import monotonic

from zbroker.base.system import WINDOWS
from zbroker.client.logins import KeyLogins
from zbroker.errors import ClientClosed, Overloaded
from zbroker.gateways.web.login import CLIENTS, Login, closing
from zbroker.shared.security.keys import KeyFile, KeyPair

UNUSED_MAX_S = 600.0
"""For how long a login is kept without requests. A device that posts every few minutes needs no new handshakes."""
IDLE_MAX = 128
"""How many idle logins `make_room` leaves open. This bounds threads and memory where files are plentiful."""
FULL_WAIT_S = 1.0
"""Once all logins have been busy for so long, further users are refused without waiting."""
POLL_S = 0.005


class LoginPool(KeyLogins[Login]):
    """Closes the login that has been idle for longest when another user needs its files.

    Args:
        free_clients: returns how many more clients fit; the number is negative if there are too many. With the argument
            True, it also counts the files that can be borrowed.
    """

    def __init__(
        self,
        open_login: Callable[[KeyFile], Login],
        cluster_keys: Callable[[], Iterable[str]],
        free_clients: Callable[[bool], int],
    ) -> None:
        super().__init__(open_login, cluster_keys, UNUSED_MAX_S)
        self._free_clients = free_clients
        self._connecting = 0
        self._full_since: float | None = None

    def on_tick(self, in_use: Collection[Login | None], now: float) -> None:
        """Closes the logins that have ended or expired, and has the busy logins checked.

        While files are borrowed, it also closes idle logins to give them back.
        """
        super().on_tick(in_use, now)
        if idle := self._idle():
            self._full_since = None
        borrowed = -self._free_clients(False)
        for public in idle:
            if borrowed > 0:
                borrowed -= self.clients[public].client_count
                self._close(public)

    async def _connect(self, user: str, pair: KeyPair) -> Login:
        await self.make_room(CLIENTS)
        self._connecting += 1
        try:
            return await super()._connect(user, pair)
        finally:
            self._connecting -= 1

    async def make_room(self, clients: int) -> None:
        """Waits until there are files for further clients. Raises `Overloaded`."""
        for public in self._idle()[:-IDLE_MAX]:
            self._close(public)
        while self._free_clients(False) < clients:
            if closing:
                await asyncio.wait(closing, return_when=asyncio.FIRST_COMPLETED)
            elif idle := self._idle():
                self._close(idle[0])
            elif self._free_clients(True) >= clients or not self.client_count():
                break
            else:
                await self._wait_while_full()
        self._full_since = None

    async def _wait_while_full(self) -> None:
        if self._full_since is None:
            self._full_since = monotonic()
        if monotonic() - self._full_since >= FULL_WAIT_S:
            more_files = "" if WINDOWS else "raise the hard limit on open files (`ulimit -Hn`), "
            raise Overloaded(
                f"{len(self.clients) + self._connecting} other users have requests or streams in progress; try again, "
                f"{more_files}or run another `zbroker web`"
            )
        await asyncio.sleep(POLL_S)

    def client_count(self) -> int:
        """Returns the number of clients that are open, or are being opened or closed."""
        in_transition = self._connecting + len(closing)
        return CLIENTS * in_transition + sum(login.client_count for login in self.clients.values())

    def _idle(self) -> list[str]:
        """Returns the public keys of the logins without requests, the least recently used first."""
        idle = [public for public, login in self.clients.items() if not login.requests]
        return sorted(idle, key=lambda public: self.clients[public].used_at)

    def _close(self, public: str) -> None:
        login = self.clients.pop(public)
        login.end(ClientClosed("the idle login was closed"))
        login.close()
