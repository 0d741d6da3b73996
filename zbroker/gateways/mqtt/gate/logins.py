"""Checks the user name and the password of a CONNECT, and finds the user as whom the client acts.

Checking a password is slow by design, and the checks are done one by one. So each client host has a queue of its own,
from which only `CHECKS_MAX` logins are under way at a time. A host that guesses passwords then mostly delays itself.

A *guest* sends no user name, or one of the setting `anonymous_logins`. It needs no password, and acts as the user that
the setting `anonymous` names. In a cluster without keys, nothing is checked.
"""

from __future__ import annotations

from collections.abc import Collection

from zbroker.base.text import command_line
from zbroker.client.runner import result_of
from zbroker.gateways.mqtt.events import shown
from zbroker.gateways.mqtt.store.directory import Directory
from zbroker.gateways.mqtt.tasks import JobQueues, Tasks
from zbroker.gateways.mqtt.wire.decoding import Connect
from zbroker.gateways.mqtt.wire.properties import Property
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal
from zbroker.shared.security.rights import ANONYMOUS

CHECKS_MAX = 4
"""Of one host at a time. A failed login keeps its place for `FAILURE_S`."""
FAILURE_S = 0.1


class LoginFailed(Refusal):
    """A refused login. The client does not learn whether the user exists, but the log has `cause`."""

    def __init__(self, cause: str) -> None:
        super().__init__(Reason.BAD_LOGIN, "the user name or the password is wrong")
        self.cause = cause


class Logins:
    """Checks logins. Run `user_of` in the queue of the client's host."""

    def __init__(self, tasks: Tasks, directory: Directory, anonymous: str, anonymous_logins: Collection[str]) -> None:
        self.queues = JobQueues(tasks, CHECKS_MAX)
        self._tasks = tasks
        self._directory = directory
        self._anonymous = anonymous
        self._anonymous_logins = anonymous_logins

    async def user_of(self, connect: Connect) -> str:
        """Returns the name of the user as whom a client acts. Raises `Refusal`."""
        if Property.AUTHENTICATION_METHOD in connect.properties:
            raise Refusal(Reason.BAD_AUTHENTICATION_METHOD, "this server takes only a user name and a password")
        directory = self._directory
        if not directory.has_keys:
            return ANONYMOUS.name
        if not connect.user and not self._anonymous:
            raise Refusal(Reason.NOT_AUTHORIZED, "it has no user name, and the node's file names no `anonymous` user")
        login = (connect.user or b"").decode()
        is_guest = not login or login in self._anonymous_logins
        name = self._anonymous if is_guest else login
        password = None if is_guest else connect.password or b""
        checked = directory.users.get(name)
        if await self._is_valid(name, password):
            return name
        await self._tasks.sleep(FAILURE_S)
        await directory.until_refreshed()  # the user or the password may be new
        if directory.users.get(name) != checked and await self._is_valid(name, password):
            return name
        raise LoginFailed(self._cause(name, is_guest=is_guest))

    async def _is_valid(self, name: str, password: bytes | None) -> bool:
        """Returns whether a user exists and has a password. None stands for a guest, who needs no password."""
        user = self._directory.users.get(name)
        if user is None or password is None:
            return user is not None
        host = self._tasks.host
        is_right = await result_of(lambda resume: host.check_password(password, user.password_hash, resume))
        present = self._directory.users.get(name)
        return bool(is_right) and present is not None and present.password_hash == user.password_hash

    def _cause(self, name: str, *, is_guest: bool) -> str:
        user = self._directory.users.get(name)
        if is_guest:
            return f"there is no user {shown(name.encode())}, which the node's file names as `anonymous`"
        if user is None:
            return (
                f"there is no user {shown(name.encode())}; add that user, or list the name in `anonymous_logins` to "
                "give it the rights of the `anonymous` user"
            )
        if not user.password_hash:
            return f"user {name} has no password; run `{command_line('user password', name)}`"
        return f"the password of user {name} is wrong"
