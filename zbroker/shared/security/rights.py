"""Decides what a user may do in a cluster with keys, and checks that a user's entry is well-formed. Pure.

A *grant* is one name, prefix or filter in a user's list for a right.

A right is given on a name, or on all names with a prefix (`sensors.*`). Rights only allow, and nothing denies. A prefix
never covers an internal topic, or the forbidden MQTT messages. A right on a topic also covers the topic that keeps its
refused messages, `_mqtt.refused.TOPIC`.

The rights `publish` and `subscribe` are given on MQTT filters, and only the MQTT server looks at them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Literal, get_args

from zbroker.base.text import command_line
from zbroker.base.units import format_rate
from zbroker.errors import Forbidden, InvalidRequest
from zbroker.protocol.frames import CLUSTER_SUBJECT
from zbroker.protocol.messages import User
from zbroker.protocol.mqtt_patterns import CLIENT, filled, without_literal_patterns
from zbroker.shared.mqtt.filters import covers, matches, overlap, written_filter_problem
from zbroker.shared.mqtt.routes import STATE_TOPIC
from zbroker.shared.refused_topics import REFUSED_PREFIX, original_topic
from zbroker.shared.security.passwords import hash_problem
from zbroker.shared.topics import FORBIDDEN_TOPIC, GROUPS_TOPIC, TRANSACTIONS_TOPIC, needs_its_name

Right = Literal["read", "write", "manage", "group"]
RIGHTS: tuple[Right, ...] = get_args(Right)
MqttRight = Literal["publish", "subscribe"]
MQTT_RIGHTS: tuple[MqttRight, ...] = get_args(MqttRight)
ALL_RIGHTS: tuple[Right | MqttRight, ...] = (*RIGHTS, *MQTT_RIGHTS)
MQTT_FIELDS: tuple[str, ...] = (*MQTT_RIGHTS, "password_hash")

ADMIN = User(name="admin", admin=True)
"""The holder of the cluster's key."""
ANONYMOUS = User(name="anonymous", admin=True)
"""Everybody, in a cluster without keys."""

KEYS_MAX = 4
GRANTS_MAX = 200
RATE_MIN = 1024
"""Bytes a second: one request."""
KEY = re.compile(r"[0-9a-zA-Z.\-:+=^!/*?&<>()\[\]{}@%$#]{40}")
"""32 bytes in Z85 (ZeroMQ's RFC 32)."""
_USER = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,62}")
_TOPIC_GRANT = re.compile(r"[A-Za-z0-9._-]{1,249}|(?!__)[A-Za-z0-9._-]{0,248}\*")
_GROUP_GRANT = re.compile(r"[^*\x00-\x1f]{1,255}|[^*\x00-\x1f]{0,254}\*")
_VERBS = {
    "read": "read topic", "write": "write topic", "manage": "manage topic", "group": "use group",
    "publish": "publish to", "subscribe": "subscribe to",
}  # fmt: skip


def may(user: User, right: Right, name: str) -> bool:
    """Whether a user has a right on a topic or a group.

    >>> robot = User(name="robot7", read=("*",), write=("sensors.*",))
    >>> may(robot, "write", "sensors.hall1"), may(robot, "write", "sensors"), may(robot, "read", "__groups")
    (True, False, False)
    """
    grants = getattr(user, right)
    if user.admin or name in grants:
        return True
    if right == "group":
        return name.startswith(_prefixes(grants))
    if name.startswith(_prefixes(grants)) and not needs_its_name(name):
        return True
    return name.startswith(REFUSED_PREFIX) and _covers_original(grants, name)


def _covers_original(grants: tuple[str, ...], refused: str) -> bool:
    """Returns whether a grant covers the topic whose refused messages a topic has."""
    topic = original_topic(refused)
    return topic in grants or topic.startswith(_prefixes(grants))


@lru_cache(maxsize=4096)
def _prefixes(grants: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(grant[:-1] for grant in grants if grant[-1] == "*")


def may_mqtt(user: User, right: MqttRight, mqtt_topic: str, client_id: str = "") -> bool:
    """Returns whether a user's client may publish a message with an MQTT topic, or get such a message.

    >>> oven = User(name="oven1", publish=("plant/oven1/#",))
    >>> may_mqtt(oven, "publish", "plant/oven1/temp"), may_mqtt(oven, "subscribe", "plant/oven1/temp")
    (True, False)
    """
    return user.admin or any(matches(grant, mqtt_topic) for grant in _filters(user, right, client_id))


def may_get_some(user: User, topic_filter: str, client_id: str = "") -> bool:
    """Returns whether a subscription could bring a user's client any message. Each message still needs `may_mqtt`."""
    return user.admin or any(overlap(grant, topic_filter) for grant in _filters(user, "subscribe", client_id))


def _filters(user: User, right: MqttRight, client_id: str) -> list[str]:
    return filled(getattr(user, right), user.name, client_id)


def includes(user: User, right: Right | MqttRight, grant: str) -> bool:
    """Returns whether one of a user's rights allows all that a grant allows."""
    if right == "publish" or right == "subscribe":
        (wanted,) = filled([grant], user.name, CLIENT)
        return user.admin or any(covers(own, wanted) for own in _filters(user, right, CLIENT))
    return may(user, right, grant)


def uses_mqtt(user: User) -> bool:
    """Whether a user has a password or a right for MQTT."""
    return any(getattr(user, field) for field in MQTT_FIELDS)


def has_only_mqtt(user: User) -> bool:
    """Whether a user has a password or a right for MQTT, and no other right."""
    return uses_mqtt(user) and not (user.admin or any(getattr(user, right) for right in RIGHTS))


def describable(user: User) -> Callable[[str], bool]:
    """Tells whether a user may know a topic and its leaders. Listing groups or transactions takes their topic."""
    if user.admin:
        return lambda _topic: True
    grants = user.read + user.write + user.manage
    names = set(grants)
    if user.group:
        names |= {GROUPS_TOPIC, TRANSACTIONS_TOPIC}
    prefixes = _prefixes(grants)

    def is_known(topic: str) -> bool:
        if topic in names or (topic.startswith(prefixes) and not needs_its_name(topic)):
            return True
        return topic.startswith(REFUSED_PREFIX) and _covers_original(grants, topic)

    return is_known


def may_subscribe(user: User, subject: bytes) -> bool:
    """Returns whether a user may read everything that is pushed under a prefix of subjects.

    A subject begins with `TOPIC/`. Topics for which `needs_its_name` holds are never pushed, so they do not matter.

    >>> robot = User(name="robot7", read=("orders", "sensors.*"))
    >>> [may_subscribe(robot, subject) for subject in (b"orders/", b"orders", b"sensors.", b"sensors", b"")]
    [True, False, True, False, False]
    """
    if user.admin or subject == CLUSTER_SUBJECT:
        return True
    topic, slash, _ = subject.decode("latin-1").partition("/")
    return may(user, "read", topic) if slash else topic.startswith(_prefixes(user.read))


def readable_part(user: User, pattern: str) -> list[str]:
    """Names and patterns that together match those topics of a pattern that a user may read.

    >>> readable_part(User(name="robot7", read=("hall1.*", "oven.temp", "orders")), "*.temp")
    ['hall1.*.temp', 'hall1.temp', 'oven.temp']
    """
    found = []
    for grant in user.read:
        rests = _rests(pattern, prefix := grant.removesuffix("*"))
        if prefix != grant:
            found += [prefix + rest for rest in rests]
        elif not needs_its_name(grant) and any(not rest.strip("*") for rest in rests):
            found.append(grant)
    return sorted({one for one in found if not needs_its_name(one)})


def _rests(pattern: str, prefix: str) -> list[str]:
    """The patterns that the rest of a name has to match, if the name begins with a prefix and matches a pattern."""
    head, star, tail = pattern.partition("*")
    if head.startswith(prefix):
        return [pattern[len(prefix) :]]
    if not star or not prefix.startswith(head):
        return []
    # Taking each part at its first occurrence leaves the most room for the later parts.
    *parts, last = tail.split("*")
    left = prefix[len(head) :]
    while parts and parts[0] in left:
        left = left[left.index(parts[0]) + len(parts.pop(0)) :]
    rest, following = "*".join([*parts, last]), (parts or [last])[0]
    overlaps = range(1, min(len(following), len(left)) + 1)
    return [f"*{rest}", *(rest[size:] for size in overlaps if left.endswith(following[:size]))]


def forbidden(user: str, right: Right | MqttRight | Literal["admin"], name: str) -> Forbidden:
    """The error for a missing right, with the command that grants it. For `admin`, the name is the request's."""
    name = name[:260]
    if right in RIGHTS and name in (STATE_TOPIC, FORBIDDEN_TOPIC):
        # Granting that right would give away the messages of all topics.
        sentence = (
            f"user {user} may not {_VERBS[right]} {name!r}, which serves all MQTT users; use an administrator's key"
        )
        return Forbidden(sentence, user=user, right=right, name=name)
    option: str | bool
    if right == "admin":
        what, option = f"send {name}, which requires the right admin", True
    elif name:
        what, option = f"{_VERBS[right]} {name!r}", name
    else:
        what, option = _VERBS[right].replace(" ", " that "), "NAME"
    if right == "group" and name.startswith("once:") and name.count(":") > 1:
        option = f"once:{name.split(':')[1]}:*"  # `produce --once` has a group for each file
    command = command_line("user allow", user, **{right: option})
    # A user without the right does not learn whether the name exists, so a typo gives this error too.
    doubt = "if that name is spelt right, " if name and right != "admin" else ""
    sentence = f"user {user} may not {what}; {doubt}an administrator can run `{command}`"
    return Forbidden(sentence, user=user, right=right, name=name)


def grants_of(user: User) -> list[str]:
    """A user's rights for people, such as `read orders`."""
    grants = [f"{right} {name}" for right in ALL_RIGHTS for name in getattr(user, right)]
    if user.admin:
        grants.insert(0, "admin")
    if user.rate:
        grants.append(f"rate {format_rate(user.rate)}")
    return grants


def literal_patterns(users: Iterable[User], before: Mapping[str, User]) -> Iterator[str]:
    """Yields a sentence for each new right with a pattern inside a level. Mosquitto would fill that pattern in.

    zbroker never does, because rights that are stored already would then allow more.
    """
    for user in users:
        for right in MQTT_RIGHTS:
            known = getattr(before.get(user.name), right, ())
            for grant in getattr(user, right):
                if grant not in known and (meant := without_literal_patterns(grant, user.name)) != grant:
                    yield (
                        f"user {user.name}: {right} {grant!r} matches only that literal text, because %u and %c are "
                        f"filled in only as whole levels; write out the name, as in {meant!r}"
                    )


def name_problem(name: str) -> str:
    """Returns why no user can have a name, as a sentence. Empty if a user can."""
    if _USER.fullmatch(name) and name.lower() not in (ADMIN.name, ANONYMOUS.name):
        return ""
    return (
        f"found the user name {name[:70]!r}, expected up to 63 of the characters A-Z a-z 0-9 . _ - @, beginning with a "
        "letter or a digit, and neither admin nor anonymous"
    )


def check_user(user: User) -> None:
    """Raises `InvalidRequest` if a user's name, keys, rights, rate or password hash are malformed."""
    if problem := name_problem(user.name):
        raise InvalidRequest(problem)
    if len(user.keys) > KEYS_MAX:
        raise InvalidRequest(f"a user has at most {KEYS_MAX} keys; run `zbroker user retire {user.name}` first")
    if not all(map(KEY.fullmatch, user.keys)):
        raise InvalidRequest(f"user {user.name}: a public key has 40 characters of Z85")
    if 0 < user.rate < RATE_MIN:
        raise InvalidRequest(f"rate: found {format_rate(user.rate)}, expected at least {format_rate(RATE_MIN)}")
    if sum(len(getattr(user, right)) for right in ALL_RIGHTS) > GRANTS_MAX:
        raise InvalidRequest(f"a user has at most {GRANTS_MAX} rights; use prefixes such as 'sensors.*'")
    for right in RIGHTS:
        for grant in getattr(user, right):
            if not (_GROUP_GRANT if right == "group" else _TOPIC_GRANT).fullmatch(grant):
                raise InvalidRequest(f"{right}: found {grant[:70]!r}, expected a name, or a prefix that ends in *")
    for mqtt_right in MQTT_RIGHTS:
        for grant in getattr(user, mqtt_right):
            if problem := written_filter_problem(grant):
                raise InvalidRequest(f"{mqtt_right}: found {grant[:70]!r}, {problem}")
    if user.password_hash and (problem := hash_problem(user.password_hash)):
        raise InvalidRequest(f"the password of user {user.name}: {problem}")
