"""The users as whom clients act: their rights and their rates.

All sessions of a user share one `Account`, so a change of the user applies to all of them at once. Rights are checked
for each message, so the answers are cached until the users change. In a right, `%c` stands for the client id.

A user's rate is a token bucket of bytes, which holds one second's worth. A message passes while the credit is not
negative, and may overdraw it, so a message that is larger than the rate passes too.
"""

from __future__ import annotations

from collections.abc import Mapping

from zbroker.gateways.mqtt.cache import Cache
from zbroker.gateways.mqtt.snapshot import owner_in
from zbroker.protocol.messages import User
from zbroker.protocol.mqtt_patterns import CLIENT, has_pattern
from zbroker.shared.security.rights import MqttRight, may_get_some, may_mqtt

Question = tuple["Account", MqttRight, bytes, bytes]
"""An account, a right, an MQTT topic, and the key of a session if its client id matters."""


class Account:
    """One user, shared by all its sessions. A user that was removed has no rights."""

    __slots__ = ("_counted_at", "_credit", "_goes_by_client", "_rights", "user")

    def __init__(self, user: User, rights: Cache[Question, bool]) -> None:
        self.set_user(user)
        self._rights = rights
        self._credit = float(user.rate)
        self._counted_at = 0.0

    def set_user(self, user: User) -> None:
        """Takes the user as it is now."""
        self.user = user
        self._goes_by_client = any(has_pattern(grant, [CLIENT]) for grant in user.publish + user.subscribe)

    def may(self, right: MqttRight, mqtt_topic: bytes, session_key: bytes) -> bool:
        """Returns whether one of the user's sessions may publish a message, or get it."""
        return self.user.admin or self._rights[self, right, mqtt_topic, session_key if self._goes_by_client else b""]

    def may_get_some(self, topic_filter: str, session_key: bytes) -> bool:
        """Returns whether a subscription could bring one of the user's sessions any message."""
        return may_get_some(self.user, topic_filter, _client_id_in(session_key))

    def spend(self, size: int, now: float) -> float:
        """Counts bytes against the user's rate, unless that is used up. Returns the seconds to wait if it is, or 0."""
        rate = self.user.rate
        self._credit = min(rate, self._credit + (now - self._counted_at) * rate)
        self._counted_at = now
        if self._credit < 0:
            return max(0.01, -self._credit / rate)
        self._credit -= size
        return 0.0

    def charge(self, size: int) -> None:
        """Counts further bytes against the user's rate, if it has one."""
        if self.user.rate:
            self._credit -= size


class Accounts:
    """The accounts of all users that have had a session. Without keys, everybody may do everything."""

    def __init__(self, users: Mapping[str, User], *, has_keys: bool) -> None:
        self.users = users
        self._has_keys = has_keys
        self._accounts: dict[str, Account] = {}
        self._rights: Cache[Question, bool] = Cache(_answer, lambda key, _may: 100 + len(key[2]) + len(key[3]))

    def get(self, name: str) -> Account:
        """Returns a user's account."""
        if name not in self._accounts:
            self._accounts[name] = Account(self._user(name), self._rights)
        return self._accounts[name]

    def update(self, users: Mapping[str, User]) -> set[Account]:
        """Takes the present users. Returns the accounts whose logins no longer hold."""
        former, self.users = self.users, users
        self._rights.clear()
        revoked = set()
        for name, account in self._accounts.items():
            user = self._user(name)
            if user.password_hash != account.user.password_hash or (name in former and name not in users):
                revoked.add(account)
            account.set_user(user)
        return revoked

    def _user(self, name: str) -> User:
        if not self._has_keys:
            return User(name=name, admin=True)
        return self.users.get(name) or User(name=name)


def _answer(question: Question) -> bool:
    account, right, mqtt_topic, session_key = question
    return may_mqtt(account.user, right, mqtt_topic.decode(), _client_id_in(session_key))


def _client_id_in(session_key: bytes) -> str:
    """Returns what `%c` stands for. A shared subscription has a name with `$`, so `%c` gives it nothing."""
    return owner_in(session_key)[1].decode(errors="replace")
