"""Decides as which user an HTTP request acts, and returns that user's *login*: its clients of the cluster.

With HTTP Basic, the password is the user's secret key. The login connects with that key, so the nodes check the
password and all rights, and `zbroker web` decides none itself.

======================= ================== ===================================
the process has         the request has    it acts as
======================= ================== ===================================
no key                  anything           everybody: the cluster has no keys
a key                   HTTP Basic         that user
`--anonymous`           no credentials     the user of that file
a key, no `--anonymous` no credentials     nobody: 401
======================= ================== ===================================

The process's own key only tells which keys the nodes have, and whether they answer.
"""

from __future__ import annotations

import asyncio
import base64
from time import monotonic

from zbroker.base.units import Address
from zbroker.client.logins import REFUSED
from zbroker.errors import ClientClosed, ConfigError, Forbidden, KeyRefused, ServersUnreachable, clone_error
from zbroker.gateways.web.availability import Reason
from zbroker.gateways.web.file_budget import FileBudget, files_of_client
from zbroker.gateways.web.login import Login, closing
from zbroker.gateways.web.login_pool import LoginPool
from zbroker.protocol.messages import MetadataReply
from zbroker.shared.security.keys import KeyFile


def administrator_refused(key: KeyFile) -> ConfigError:
    """Returns the error for `--anonymous` with an administrator's key."""
    return ConfigError(
        f"--anonymous: {key.user} is an administrator, and everybody would act as that user; add a user with only the "
        "rights that are needed, as in `zbroker user add wall --read ovens`"
    )


class Users:
    """All logins. It has to be made on the event loop.

    Args:
        takes_passwords: False if they would cross the network unencrypted.
        files: how many files all logins together may open.
    """

    def __init__(
        self,
        servers: str,
        timeout: float,
        key: KeyFile | None,
        anonymous: KeyFile | None,
        *,
        takes_passwords: bool,
        files: FileBudget | None = None,
    ) -> None:
        self._servers = servers.split(",")
        self._timeout = timeout
        self._files = files or FileBudget(1024)
        self._files.count_client_files = self._count_files
        self._key = key or anonymous
        self._anonymous_key = anonymous
        self._takes_passwords = takes_passwords
        self._nodes: list[str] = []
        self._own = self._open(self._key)
        self._anonymous = self._open(anonymous) if anonymous else None
        self._anonymous_checked: MetadataReply | None = None
        """The metadata as of which the anonymous user is known to be no administrator."""
        self._logins = LoginPool(self._open, self._cluster_keys, self._free_clients)
        self._by_header: dict[str, Login] = {}

    def _open(self, key: KeyFile | None) -> Login:
        return Login([*self._servers, *self._nodes], self._timeout, key, self._make_room)

    def _files_of_client(self) -> int:
        return files_of_client(len({*self._servers, *self._nodes}))

    def _count_files(self) -> int:
        own = sum(login.client_count for login in filter(None, [self._own, self._anonymous]))
        return (own + self._logins.client_count()) * self._files_of_client()

    def _free_clients(self, may_borrow: bool) -> int:
        return self._files.free_for_clients(may_borrow=may_borrow) // self._files_of_client()

    async def _make_room(self) -> None:
        await self._logins.make_room(1)

    def _cluster_keys(self) -> list[str]:
        return self._own.metadata.cluster_keys or list(self._key.cluster if self._key else ())

    async def check_cluster(self) -> None:
        """Raises `ZBrokerError` unless a node answers."""
        await self._own.refresh()

    async def why_not_serving(self) -> Reason | None:
        """Returns why some partition cannot be read or written, or None."""
        is_known = False
        for login in filter(None, [self._own, self._anonymous]):
            reason = await login.availability.check_cluster(login.metadata, login.read_refusal)
            if reason is None:
                is_known = True
            elif reason != "unknown":
                return reason
        return None if is_known else "unknown"

    async def check_keys(self) -> None:
        """Raises `KeyRefused` or `ConfigError` if a key of the process is wrong, or says why no node can tell."""
        await self.check_cluster()
        if self._anonymous is not None:
            await self._check_anonymous(self._anonymous)

    async def login_of(self, authorization: str | None, host: str) -> Login:
        """Returns the login for a request's `Authorization` header.

        Raises:
            KeyRefused, Forbidden: the request may not be served.
            ZBrokerError: no node can tell now.
        """
        if self._key is None:
            login = self._own
        elif authorization is not None:
            login = await self._log_in(authorization, host)
        elif self._anonymous is not None:
            login = self._anonymous
            await self._admit_anonymous(login)
        else:
            raise KeyRefused("this cluster has keys; send `user` and `secret` of your key file with HTTP Basic")
        if login.error is not None:
            raise clone_error(login.error)
        login.used_at = monotonic()
        return login

    async def _admit_anonymous(self, login: Login) -> None:
        """Raises unless a request without credentials may use the login. The errors do not name the key file."""
        try:
            if login.error is not None:
                raise clone_error(login.error)
            await self._check_anonymous(login)
        except ConfigError:
            raise Forbidden("the user of --anonymous is an administrator, so requests need credentials") from None
        except KeyRefused:
            raise KeyRefused("the cluster refuses the key of --anonymous, so requests need credentials") from None

    async def _log_in(self, authorization: str, host: str) -> Login:
        login = self._by_header.get(authorization)
        if login is not None and login.error is None:
            return login  # the nodes see its key with every request, so a removed key gets nothing
        if not self._takes_passwords:
            raise Forbidden(
                "this server has no TLS, so it takes no passwords; start it with --tls-cert or --behind-proxy, and "
                "replace the key that was sent"
            )
        user, secret = _parse_basic(authorization)
        try:
            async with asyncio.timeout(self._timeout):
                login = await self._logins.authenticate(user, secret, host)
        except TimeoutError:
            raise ServersUnreachable("no node has answered in time, so the password cannot be checked") from None
        self._by_header = {header: other for header, other in self._by_header.items() if other is not login}
        self._by_header[authorization] = login
        return login

    async def _check_anonymous(self, login: Login) -> None:
        """Raises `ConfigError` if the user is an administrator. That is asked again whenever the metadata change."""
        assert self._anonymous_key is not None
        if self._anonymous_checked is login.metadata:
            return
        await login.refresh()
        metadata = login.metadata
        if metadata.is_admin is not False:
            raise administrator_refused(self._anonymous_key)
        self._anonymous_checked = metadata

    def on_tick(self, now: float) -> None:
        """Has the logins checked, and closes those that have ended or are not used."""
        self._nodes = [str(Address(node.host, node.port)) for node in self._own.metadata.nodes] or self._nodes
        self._own = self._kept_open(self._own, self._key)
        if self._anonymous is not None:
            self._anonymous = self._kept_open(self._anonymous, self._anonymous_key)
        self._logins.on_tick({login for login in self._logins.clients.values() if login.requests}, now)
        open_logins = self._all()
        self._by_header = {header: login for header, login in self._by_header.items() if login in open_logins}
        for login in open_logins:
            login.drop_unused(now)

    def _kept_open(self, login: Login, key: KeyFile | None) -> Login:
        if login.error is not None:
            login.close()
            login = self._open(key)
        login.check_for_changes()
        return login

    def _all(self) -> set[Login]:
        return {self._own, *filter(None, [self._anonymous]), *self._logins.clients.values()}

    async def close(self) -> None:
        """Closes all logins."""
        for login in self._all():
            login.end(ClientClosed("zbroker web is stopping"))
            login.close()
        await asyncio.gather(*closing)


def _parse_basic(authorization: str) -> tuple[str, str]:
    """Returns the user's name and the secret (RFC 7617). Raises `KeyRefused`."""
    scheme, _, encoded = authorization.partition(" ")
    if scheme.lower() != "basic":
        raise KeyRefused("expected HTTP Basic, with `user` and `secret` of your key file")
    try:
        user, _, secret = base64.b64decode(encoded.strip(), validate=True).decode().partition(":")
    except ValueError:
        raise KeyRefused(REFUSED) from None
    return user, secret
