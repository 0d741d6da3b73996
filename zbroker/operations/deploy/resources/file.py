"""Reads `resources.yaml`, and checks all that can be checked without a cluster."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, cast, get_args

import msgspec

from zbroker.client.admin.schema_operations import Encoding, topic_schema
from zbroker.errors import ZBrokerError
from zbroker.node.config import paths, yaml
from zbroker.node.config.schema_file import parse_schema, read_descriptor_set, read_schema
from zbroker.node.config.yaml import YamlValue
from zbroker.operations.deploy.resources.user_entries import read_users
from zbroker.protocol.messages import ProtobufSchema, SchemaMode, TopicSchema, User
from zbroker.shared import queue_settings, topics
from zbroker.shared.mqtt.routes import Route
from zbroker.shared.schemas.protobuf import protobuf_schema

_SCHEMA_KEYS = ("schema", "schema_mode", "schema_encoding", "schema_message")

SECTIONS = ("topics", "queues", "users")


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """A topic or a queue in the file."""

    name: str
    settings: Mapping[str, int | str]
    """Only the settings that the file names, written as a node shows them."""
    place: YamlValue
    fields: Mapping[str, YamlValue]

    @contextlib.contextmanager
    def errors(self, key: str = "") -> Iterator[None]:
        """Gives an error the line of the setting that it is about, or else of a key or of the entry."""
        try:
            yield
        except ZBrokerError as error:
            if error.retriable:
                raise
            self.fields.get(error.details.get("setting", key), self.place).fail(f"{self.name}: {error.message}")


class Topic(Entry, frozen=True, kw_only=True):
    """A topic. `schema` counts only if the entry has that key; None then means no schema."""

    schema: TopicSchema | None = None


class Queue(Entry, frozen=True, kw_only=True):
    """A queue, with the place of each of its topics."""

    topics: Mapping[str, YamlValue]


class Resources(msgspec.Struct, frozen=True):
    """The file's content. `users` is None if the file has no such section.

    `mqtt_routes` comes from the nodes' files, and is None if no node has an MQTT server. Otherwise the server's own
    topics are wanted too.
    """

    path: Path
    topics: Sequence[Topic] = ()
    queues: Sequence[Queue] = ()
    users: Sequence[User] | None = None
    mqtt_routes: Sequence[Route] | None = None

    @property
    def is_empty(self) -> bool:
        """Whether nothing is wanted."""
        return not self.topics and not self.queues and self.users is None and self.mqtt_routes is None

    @property
    def reader_extras(self) -> frozenset[str]:
        """The extras that a program needs to read the topics' fields."""
        has_protobuf = any(isinstance(topic.schema, ProtobufSchema) for topic in self.topics)
        return frozenset(["protobuf"] if has_protobuf else [])


def read_resources(path: Path) -> Resources:
    """Returns the content of a file. Raises `ConfigError`, which names the line."""
    sections = _fields(yaml.read(path, may_be_empty=True), SECTIONS, "topics, queues and users")
    # A heading whose entries are all commented out must not remove every user.
    sections = {name: value for name, value in sections.items() if not value.is_nothing}
    entries = {
        name: sections[name].entries(f"a mapping of the {name}' names to their settings") if name in sections else {}
        for name in ("topics", "queues")
    }
    users = None
    if "users" in sections:
        users = read_users(sections["users"])
        _check_case(sections["users"].entries(""))  # their key files would be one file on macOS
    _check_case(entries["topics"])
    return Resources(
        path,
        [_topic(name, *entry) for name, entry in entries["topics"].items()],
        [_queue(name, *entry) for name, entry in entries["queues"].items()],
        users,
    )


def _fields(value: YamlValue, known: Sequence[str], expected: str) -> dict[str, YamlValue]:
    return {} if value.is_nothing else value.fields(known, expected=f"a mapping with {expected}")


def _check_case(entries: Mapping[str, tuple[YamlValue, YamlValue]]) -> None:
    seen: dict[str, str] = {}
    for name, (place, _) in entries.items():
        if seen.setdefault(name.lower(), name) != name:
            place.fail(f"found {name!r} beside {seen[name.lower()]!r}; names may not differ only in case")


def _checked(item: YamlValue, check: Callable[..., Any], *arguments: object) -> Any:
    try:
        return check(*arguments)
    except ZBrokerError as error:
        item.fail(error.message)


def _settings(fields: Mapping[str, YamlValue], known: Mapping[str, topics.Setting]) -> dict[str, int | str]:
    settings = {}
    for name, item in fields.items():
        if name in known:
            text = ("yes" if item.flag() else "no") if name == "hold_retention" else item.text(f"a value for {name}")
            settings[name] = known[name].format(_checked(item, topics.parse_setting, name, text, known))
    return settings


def _topic(name: str, place: YamlValue, value: YamlValue) -> Topic:
    _checked(place, topics.check_name, name)
    fields = _fields(value, (*topics.SETTINGS, *_SCHEMA_KEYS), "a topic's settings, such as {retention: 30d}")
    settings = _settings(fields, topics.SETTINGS)
    return Topic(name=name, settings=settings, place=place, fields=fields, schema=_schema(fields))


def _schema(fields: Mapping[str, YamlValue]) -> TopicSchema | None:
    item = fields.get("schema")
    if item is None or item.literal_text() == "none":
        for key in sorted(fields.keys() & _SCHEMA_KEYS[1:]):
            fields[key].fail(f"found {key!r} without a schema; remove it, or add a 'schema'")
        return None
    encoding = _word(fields.get("schema_encoding"), get_args(Encoding), "json")
    if encoding == "protobuf":
        return _protobuf_schema(item, fields)
    if "schema_message" in fields:
        fields["schema_message"].fail("found 'schema_message', which is for Protobuf; add `schema_encoding: protobuf`")
    try:
        if item.is_mapping:
            document = parse_schema(item.as_yaml(), is_json=False)
        else:
            document = read_schema(str(paths.file_path(item, "a schema, the path of its file, or none")))
    except ValueError as error:
        item.fail(" ".join(str(error).split()))
    mode = _word(fields.get("schema_mode"), get_args(SchemaMode), "refuse")
    return cast(TopicSchema, _checked(item, topic_schema, document, encoding, mode))


def _protobuf_schema(item: YamlValue, fields: Mapping[str, YamlValue]) -> TopicSchema:
    if "schema_mode" in fields:
        fields["schema_mode"].fail("found 'schema_mode', but nodes do not check Protobuf values; remove it")
    message = fields["schema_message"].text("a message's name") if "schema_message" in fields else None
    try:
        descriptors = read_descriptor_set(str(paths.file_path(item, "the path of a descriptor set, or none")))
    except ValueError as error:
        item.fail(str(error))
    return cast(TopicSchema, _checked(item, protobuf_schema, descriptors, message))


def _word(item: YamlValue | None, words: Sequence[str], default: str) -> object:
    return default if item is None else item.parsed(topics.choice(*words)[0], " or ".join(words))


def _queue(name: str, place: YamlValue, value: YamlValue) -> Queue:
    _checked(place, queue_settings.check_queue_name, name)
    fields = _fields(value, ("topics", *queue_settings.SETTINGS), "a queue's settings, such as {topics: [alarms]}")
    listed = fields["topics"].elements("a list of topics, such as [alarms]") if "topics" in fields else ()
    names = {_checked(item, topics.check_name, item.text("a topic's name")): item for item in listed}
    settings = _settings(fields, queue_settings.SETTINGS)
    return Queue(name=name, settings=settings, place=place, fields=fields, topics=names)
