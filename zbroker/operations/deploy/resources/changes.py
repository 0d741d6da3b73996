"""Compares `resources.yaml` with a cluster, and decides what changes, what is asked and what is refused. Pure.

The file says which topics, queues and users a cluster is to have. Topics and queues that it does not name are not
deleted. But if it has a section for users, any user that is not listed there is removed.

A *risk* is a change that needs the user's consent, such as a shorter retention, the removal of a user, or a right on a
topic whose name seems misspelt.
"""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from zbroker.client.records import TopicDescription
from zbroker.errors import ConfigError
from zbroker.operations.consequences.losses import losses_of
from zbroker.operations.deploy.resources.file import Queue, Resources, Topic
from zbroker.operations.deploy.resources.user_entries import user_differences
from zbroker.protocol import messages
from zbroker.protocol.messages import ProtobufSchema, TopicSchema, User
from zbroker.shared import topics
from zbroker.shared.mqtt.routes import OWN_TOPICS, routed_topics
from zbroker.shared.queue_settings import QueueSettings
from zbroker.shared.security.rights import ALL_RIGHTS

Settings = Mapping[str, int | str]
TYPO_SIMILARITY = 0.8
"""One wrong letter in five."""


class Present(msgspec.Struct, frozen=True, kw_only=True):
    """What a cluster has. `users` is None if the cluster has no keys, or if the users were not read."""

    nodes: int
    cluster_id: str = ""
    topics: Mapping[str, TopicDescription] = {}
    queues: Mapping[str, messages.Queue] = {}
    users: Mapping[str, User] | None = None
    is_restored: bool = False


class TopicChange(msgspec.Struct, frozen=True):
    """A topic to create or to alter, with the settings that differ."""

    topic: Topic
    is_new: bool
    settings: Settings
    changes_schema: bool


class Changes(msgspec.Struct):
    """What makes a cluster match the file.

    Attributes:
        mqtt_topics: the MQTT server's own topics that are missing, and that the file does not list.
        users: all users that the cluster is to have; None if they stay as they are.
        lines: the difference, for people.
        risks: a sentence for each change that needs consent.
    """

    topics: list[TopicChange] = []
    queues: list[Queue] = []
    users: Sequence[User] | None = None
    lines: list[str] = []
    risks: list[str] = []
    mqtt_topics: list[str] = []


def compare(wanted: Resources, present: Present) -> Changes:
    """Returns the changes. Raises `ConfigError` with the line of a change that the cluster would refuse."""
    changes = Changes()
    for topic in wanted.topics:
        if wanted.mqtt_routes is not None and topic.name not in present.topics:
            topic = replace(topic, settings={**OWN_TOPICS.get(topic.name, {}), **topic.settings})
        _compare_topic(topic, present, changes)
    if wanted.mqtt_routes is not None:
        _compare_mqtt(wanted, present, changes)
    known = [*present.topics, *(topic.name for topic in wanted.topics), *changes.mqtt_topics]
    for queue in wanted.queues:
        for name, place in queue.topics.items():
            if name not in known:
                place.fail(f"there is no topic {name!r}; correct the name, or list it under `topics:`")
        _compare_queue(queue, present.queues.get(queue.name), changes)
    if wanted.users is not None and present.users is not None:
        _compare_users(wanted.users, present.users, changes)
        changes.risks += _misspelt_rights(wanted.users, present.users, known)
    return changes


def interim(wanted: Resources, present: Present) -> Resources:
    """Returns what can be applied while old services still run, and before new nodes have joined.

    Nobody loses a right yet, and no topic has more replicas than the cluster has nodes.
    """
    fitting = [replace(topic, settings=_within(topic.settings, present.nodes)) for topic in wanted.topics]
    if wanted.users is None or present.users is None:
        return replace(wanted, topics=fitting)
    users = dict(present.users)
    for new in wanted.users:
        old = users.get(new.name, new)
        rights = {right: tuple(sorted({*getattr(old, right), *getattr(new, right)})) for right in ALL_RIGHTS}
        users[new.name] = replace(new, admin=old.admin or new.admin, **rights)
    return replace(wanted, topics=fitting, users=list(users.values()))


def awaits_restore(wanted: Resources, present: Present, earlier_id: str) -> bool:
    """Returns whether a cluster has replaced an earlier cluster, and has not got that cluster's backup yet.

    A restore needs a cluster without the topics. And without users, no device can write before its records are back.
    """
    if earlier_id in ("", present.cluster_id) or present.users:
        return False
    return bool(wanted.users and present.users is not None) or not present.is_restored


def _within(settings: Settings, nodes: int) -> Settings:
    counts = ("replicas", "min_insync")
    return {name: min(int(value), nodes) if name in counts else value for name, value in settings.items()}


def _pairs(settings: Settings) -> str:
    return "".join(f" {name}={value}" for name, value in settings.items())


def _compare_topic(topic: Topic, present: Present, changes: Changes) -> None:
    found = present.topics.get(topic.name)
    if found is None:
        for other in present.topics:
            if other.lower() == topic.name.lower():
                topic.place.fail(f"the cluster has the topic {other!r}, and names may not differ only in case")
        with topic.errors():
            topics.new_settings(topics.parse_settings(topic.settings), nodes=present.nodes)
        changes.topics.append(TopicChange(topic, True, topic.settings, topic.schema is not None))
        changes.lines.append(f"+ topic {topic.name}{_pairs(topic.settings)}{' with a schema' * bool(topic.schema)}")
        return
    if found.restoring:
        topic.place.fail(f"the topic {topic.name} is being restored; let `zbroker restore` finish, or run it again")
    old = {name: value for name, value in found.settings.items() if name in topics.SETTINGS}
    old["min_insync"] = found.insync_later or old["min_insync"]
    differing = {name: value for name, value in topic.settings.items() if old.get(name) != value}
    if "replicas" in differing and "min_insync" in topic.settings:  # or it would follow the number of replicas
        differing["min_insync"] = topic.settings["min_insync"]
    before = replace(topics.TopicSettings(), **topics.parse_settings(old))
    with topic.errors():
        after = topics.altered_settings(before, topics.parse_settings(differing), nodes=present.nodes)
    changes_schema = "schema" in topic.fields and _meaning(topic.schema) != _meaning(found.schema)
    if differing or changes_schema:
        changes.topics.append(TopicChange(topic, False, differing, changes_schema))
    changes.lines += _changed_lines(f"topic {topic.name}", old, differing)
    if changes_schema:
        sign = "-" if topic.schema is None else "+" if found.schema is None else "~"
        changes.lines.append(f"{sign} topic {topic.name}: schema")
    changes.risks += [f"The topic {topic.name} {loss}." for loss in _losses(before, after)]


def _compare_mqtt(wanted: Resources, present: Present, changes: Changes) -> None:
    """Adds the MQTT server's missing topics. Refuses routes with which the server would turn all devices away."""
    settings = {name: dict(topic.settings) for name, topic in present.topics.items()}
    for topic in wanted.topics:
        settings[topic.name] = {**settings.get(topic.name, {}), **topic.settings}
    changes.mqtt_topics = [name for name in OWN_TOPICS if name not in settings]
    changes.lines += [f"+ topic {name}, for the MQTT server" for name in changes.mqtt_topics]
    for name in routed_topics(wanted.mqtt_routes or ()):
        if name not in settings and name not in OWN_TOPICS:
            raise ConfigError(
                f"mqtt_routes names the topic {name!r}, which does not exist; correct the name, or list it under "
                f"`topics:` in {wanted.path}"
            )
        if "compact" in str(settings.get(name, {}).get("cleanup", "")):
            raise ConfigError(
                f"MQTT messages would go to the topic {name!r}, which is compacted; give it `cleanup: delete`, or "
                "change mqtt_routes"
            )


def _changed_lines(subject: str, old: Settings, new: Settings) -> list[str]:
    return [f"~ {subject}: {name}={value} (now {old.get(name)})" for name, value in new.items() if old[name] != value]


def _meaning(schema: TopicSchema | None) -> object:
    if isinstance(schema, ProtobufSchema):
        return schema
    # As text, because 1 equals true in Python.
    return schema and (json.dumps(json.loads(schema.text), sort_keys=True), schema.encoding, schema.mode)


def _losses(old: topics.TopicSettings, new: topics.TopicSettings) -> Iterator[str]:
    """Yields how new settings delete records that the old settings keep."""
    losses, shown = losses_of(old, new), new.to_strings()
    if losses.age is not None:
        yield f"will delete its records that are older than {shown['retention']}"
    if losses.size is not None:
        yield f"will delete its oldest records beyond {shown['retention_size']} a partition"
    if losses.compacts:
        yield "will delete all but the newest record of each key"


def _compare_queue(queue: Queue, found: messages.Queue | None, changes: Changes) -> None:
    if found is None:
        changes.queues.append(queue)
        changes.lines.append(f"+ queue {queue.name} on {', '.join(queue.topics) or 'no topic'}{_pairs(queue.settings)}")
        return
    if found.topics and queue.settings.get("order", found.settings["order"]) != found.settings["order"]:
        queue.fields["order"].fail(
            f"the queue {queue.name} has order={found.settings['order']}, which is fixed once a queue has a topic; "
            "give the queue another name"
        )
    lines = _changed_lines(f"queue {queue.name}", found.settings, queue.settings)
    lines += [f"+ queue {queue.name}: topic {name}" for name in queue.topics if name not in found.topics]
    if lines:
        changes.queues.append(queue)
        changes.lines += lines
    old = QueueSettings().changed({name: found.settings[name] for name in ("keep_dead", "hold_retention")})
    new = old.changed(queue.settings)
    if new.keep_dead < old.keep_dead:
        changes.risks.append(f"The queue {queue.name} will delete dead jobs after {queue.settings['keep_dead']}.")
    if old.holds and not new.holds:
        changes.risks.append(f"The queue {queue.name} will let retention delete the records of unfinished jobs.")


def _compare_users(wanted: Sequence[User], found: Mapping[str, User], changes: Changes) -> None:
    if lines := user_differences(found.values(), wanted):
        changes.users = wanted
        changes.lines += [f"{line[0]} user {line[2:]}".removesuffix(": (user)") for line in lines]
    if removed := sorted(found.keys() - {user.name for user in wanted}):
        logins = "keys and passwords" if any(found[name].password_hash for name in removed) else "keys"
        changes.risks.append(f"These users will be removed, and lose their {logins} for good: {', '.join(removed)}.")


def _misspelt_rights(wanted: Sequence[User], found: Mapping[str, User], known: Sequence[str]) -> Iterator[str]:
    """Yields each new right on a missing topic whose name is close to a topic's. Any other topic may come later."""
    for user in wanted:
        for right in ("read", "write", "manage"):
            granted = getattr(found[user.name], right) if user.name in found else ()
            for name in getattr(user, right):
                if name in known or name in granted or "*" in name:
                    continue
                for near in difflib.get_close_matches(name.lower(), known, n=1, cutoff=TYPO_SIMILARITY):
                    if _adds_a_word(name, near):
                        continue
                    yield f"The user {user.name} gets to {right} {name!r}, which is no topic. Did you mean {near!r}?"


def _adds_a_word(name: str, topic: str) -> bool:
    """Returns whether a name is a topic's name with a prefix or a suffix, as the topic of a view often is."""
    return bool(re.fullmatch(rf".+[._-]{re.escape(topic)}|{re.escape(topic)}[._-].+", name))
