"""Parses a bridge's two ends, holds its options, and checks which of them go together. Pure."""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass, fields
from typing import Literal
from urllib.parse import unquote

from zbroker.client.topic_patterns import is_pattern
from zbroker.data.archive.locations import check_location
from zbroker.errors import InvalidTopic
from zbroker.shared.mqtt.filters import filter_problem
from zbroker.shared.topics import check_name, is_internal

SOCKET_SOURCES = ("sub", "pull", "rep")
SOCKET_SINKS = ("pub", "push", "req")
SOCKETS = SOCKET_SOURCES + SOCKET_SINKS
HWM = 1000
"""The default of `--hwm`, the most messages in a socket's queue. It is also ZeroMQ's default."""
PUB_HWM = 32
"""The default for a `pub:` sink. It is low, since each subscriber has a queue, and a message may be large."""

PEERS = dict(zip(SOCKETS, SOCKET_SINKS + SOCKET_SOURCES, strict=True))
_HOST = r"\[[0-9A-Fa-f:.]+(?:%\w+)?\]|[\w.-]+"
_TCP = re.compile(rf"tcp://(?P<host>{_HOST}|\*):(?P<port>[0-9]{{1,5}})")
_MQTT = re.compile(
    rf"mqtt(?P<tls>s?)://(?:(?P<user>[^:/]*)(?::(?P<password>[^/]*))?@)?(?P<host>{_HOST})"
    r"(?::(?P<port>[0-9]{1,5}))?/(?P<topic>[^\0\ud800-\udfff]+)"
)
_PASSWORDS = (
    re.compile(r"://[^:/\[]*:(.*)@", re.DOTALL),
    re.compile(r"(?:mqtts?|sql:[\w+]+)://[^:/\[@]*:(?![0-9]+(?:[/?]|$))([^@]*)$"),  # cut off at a space or a comma
    re.compile(r"^(?!.*://)\w+:[^:]*:(.*)@"),  # a URL whose slashes were mistyped
    re.compile(r"(?:password|passwd|pwd)\s*(?:=|%3D)([^&]*)", re.IGNORECASE),  # also as libpq and ODBC have it
)
_WORD = re.compile(r"""(?<!\w)(['"])((?:\\.|[^\\])*?)\1|[^\s()]+""")
"""A text as `repr` quotes it, or a word."""


class OptionError(ValueError):
    """An option, or an end of the bridge, does not fit the others."""

    def __init__(self, option: str, problem: str) -> None:
        super().__init__(problem)
        self.option = option


@dataclass(frozen=True, repr=False)
class End:
    """One end of a bridge. Its text has no password."""

    kind: str
    address: str
    """A topic's name, a socket's address, or a whole URL."""

    def __str__(self) -> str:
        return without_password(self.address if self.kind == "mqtt" else f"{self.kind}:{self.address}")


@dataclass(frozen=True, repr=False)
class MqttAddress:
    """The parts of an MQTT URL."""

    host: str
    port: int
    tls: bool
    user: str | None
    password: str | None
    topic: str


@dataclass(frozen=True)
class BridgeSettings:
    """One bridge. A field that is left at its default counts as not given."""

    source: End
    sink: End
    servers: str | None = None
    key: str | None = None
    timeout: float = 10.0
    bind: bool = False
    open: bool = False
    hwm: int | None = None
    subscribe: tuple[bytes, ...] = ()
    partition: int | Literal["key"] | None = None
    group: str | None = None
    start: Literal["earliest", "latest"] | int | tuple[Literal["time"], int] | None = None
    until: int | None = None
    until_end: bool = False
    speed: float | None = None
    last_values: bool = False
    to_servers: str | None = None
    to_key: str | None = None
    table: str | None = None
    upsert: bool | tuple[str, ...] = False
    flatten: bool = False
    errors_to: str | None = None
    on_diverged: Literal["stop", "newer", "earliest"] | None = None
    every: float | None = None
    no_raw: bool = False
    skip_unreadable: bool = False
    newest: bool = False

    @property
    def outside(self) -> End:
        """The end that is no topic; the sink if both are."""
        return self.sink if self.source.kind == "topic" else self.source

    @property
    def becomes_live(self) -> bool:
        """Whether a `pub:` sink stops waiting for slow subscribers once it has sent the stored records."""
        return self.group is None and self.speed is None and self.until is None and not self.until_end

    @property
    def has_end(self) -> bool:
        """Whether the bridge ends by itself, so that its caller is there to see the outcome."""
        return self.until_end or self.until is not None

    @property
    def is_replay(self) -> bool:
        """Whether each run sends the same stored records."""
        return self.group is None and self.start not in (None, "latest")

    @property
    def is_one_off(self) -> bool:
        """Whether the bridge ends by itself, or replays a period on a clock that other bridges may share."""
        is_timed = self.speed is not None and self.start not in (None, "latest")
        return is_timed or self.until_end or self.until is not None or self.source.kind == "parquet"

    @property
    def upsert_key(self) -> tuple[str, ...]:
        """The fields that identify a row; none without `--upsert`."""
        if self.upsert is True:
            return ("_key",)
        return self.upsert or ()

    def __post_init__(self) -> None:
        if "topic" not in (self.source.kind, self.sink.kind):
            raise OptionError("sink", "one end of a bridge is topic:NAME; to join two others, run two bridges")
        self._check_options()
        self._check_topics()
        kind = self.outside.kind
        if self.source.kind == "parquet":
            if self.start == "latest" or isinstance(self.start, int):
                raise OptionError("start", "for a source parquet:, --from is a time, such as 2026-03-03")
        elif kind in ("topic", "sql", "parquet") and self.group is None:
            raise OptionError("sink", f"a sink {kind}: needs --group, a name under which the bridge shows its backlog")
        if kind == "sql" and not self.table:
            raise OptionError("sink", "a sink sql: needs --table, the name of the table for the rows")
        if kind in SOCKETS:
            self._check_binding()

    def _check_options(self) -> None:
        given = [one.name for one in fields(self) if getattr(self, one.name) != one.default]
        roles = {self.outside.kind, f"from {self.source.kind}", f"to {self.sink.kind}"}
        for name in given:
            kinds, what = _OPTIONS.get(name, (None, ""))
            if kinds is not None and roles.isdisjoint(kinds):
                raise OptionError(name, f"{flag(name)} is for {what}, not for {self.source} -> {self.sink}")
        if self.sink.kind == "parquet" and self.speed is not None:
            raise OptionError("speed", "--speed is not for a sink parquet:, which writes whole files")
        for name in ("group", "start", "until", "until_end"):
            if self.last_values and name in given:
                raise OptionError(name, f"--last-values and {flag(name)} cannot be used together")
        for name in ("group", "start", "until", "until_end", "speed", "last_values", "hwm"):
            if self.newest and name in given:
                raise OptionError(name, f"--newest is for live viewers, and cannot be used with {flag(name)}")

    def _check_topics(self) -> None:
        if self.sink.kind != "topic":
            if self.errors_to is not None and self.errors_to == self.source.address:
                raise OptionError("errors_to", "--errors-to names the topic that the bridge reads; choose another")
            return
        if self.errors_to == self.sink.address:
            raise OptionError("errors_to", "--errors-to names the topic that the bridge writes; choose another")
        has_placeholder = "{topic}" in self.sink.address
        if has_placeholder and self.source.kind != "topic":
            raise OptionError("sink", "{topic} stands for the name of a source topic, and the source is none")
        if self.source.kind == "topic" and is_pattern(self.source.address) and not has_placeholder:
            raise OptionError("sink", "each topic of a pattern needs its own sink, such as 'topic:hall1.{topic}'")

    def _check_binding(self) -> None:
        tcp = _TCP.fullmatch(self.outside.address)
        if self.open and not self.bind:
            raise OptionError("open", "--open is for a socket with --bind")
        if tcp and not self.bind and tcp["host"] in ("*", "0.0.0.0", "[::]"):
            raise OptionError("bind", f"nobody can connect to {tcp[0]}; name the program's host, or add --bind --open")
        if tcp and self.bind and not self.open and not _is_loopback(tcp["host"]):
            raise OptionError(
                "bind",
                f"other machines can reach {tcp[0]}, and whoever reaches it has the bridge's rights; "
                "bind to 127.0.0.1, or allow that with --open",
            )


_OPTIONS: dict[str, tuple[tuple[str, ...], str]] = {
    **dict.fromkeys(("bind", "open", "hwm"), (SOCKETS, "ZeroMQ sockets")),
    "subscribe": (("sub",), "a source sub:"),
    "partition": ((*SOCKET_SOURCES, "from mqtt", "from parquet"), "a source that is not a topic"),
    **dict.fromkeys(("group", "until_end", "speed", "skip_unreadable"), (("from topic",), "a source topic:")),
    **dict.fromkeys(("start", "until"), (("from topic", "from parquet"), "a source topic: or parquet:")),
    "on_diverged": (("topic", "sql", "to parquet"), "the sinks topic:, sql: and parquet:"),
    **dict.fromkeys(("every", "no_raw"), (("to parquet",), "a sink parquet:")),
    **dict.fromkeys(("last_values", "newest"), (("pub",), "a sink pub:")),
    **dict.fromkeys(("to_servers", "to_key"), (("topic",), "a copy from topic: to topic:")),
    **dict.fromkeys(("table", "upsert", "flatten"), (("sql",), "a sink sql:")),
    "errors_to": (("sql", "topic", *SOCKET_SOURCES, "from mqtt", "from parquet"), "the sinks topic: and sql:"),
}
"""Each option with the kinds of bridge that have it, and those in words."""


def flag(field: str) -> str:
    """The command line's name for a field of `BridgeSettings`."""
    return "--from" if field == "start" else f"--{field.replace('_', '-')}"


def without_password(text: str) -> str:
    """A text in which the password of a URL is hidden.

    >>> without_password("sql:postgresql://ada:s3cr@t@db/plant"), without_password("mqtt://hub:1883/a@b")
    ('sql:postgresql://ada:***@db/plant', 'mqtt://hub:1883/a@b')
    """
    # An MQTT topic may have a @. With a / behind it, it may as well be the rest of a password, a host and a topic.
    if (mqtt := _MQTT.fullmatch(text)) is not None and not re.search("@.*/", mqtt["topic"]):
        begin, end = mqtt.span("password")
        return text if begin < 0 else f"{text[:begin]}***{text[end:]}"
    # Each form is looked for in the whole text, since one password may look like the start of another form.
    hidden = {at for form in _PASSWORDS for found in form.finditer(text) for at in range(*found.span(1))}
    shown = []
    for at, character in enumerate(text):
        if at not in hidden:
            shown.append(character)
        elif at - 1 not in hidden:
            shown.append("***")
    return "".join(shown)


def without_passwords(sentence: str) -> str:
    """An error's sentence in which the passwords of all the URLs that it quotes are hidden."""
    return _WORD.sub(
        lambda word: f"{word[1]}{without_password(word[2])}{word[1]}" if word[1] else without_password(word[0]),
        sentence,
    )


def parse_source(text: str) -> End:
    """Raises `ValueError` if the text is no source."""
    expected = "topic:NAME, sub:ADDRESS, pull:ADDRESS, rep:ADDRESS, parquet:FOLDER or mqtt://HOST/FILTER"
    end = _parse_end(text, SOCKET_SOURCES, expected)
    if end.kind == "sql":
        raise ValueError("a database can only be a sink")
    if end.kind == "topic" and not is_internal(end.address):
        _check_topic(end.address, end.address.replace("*", "x"))
    if end.kind == "mqtt" and (problem := filter_problem(parse_mqtt(text).topic)):
        raise ValueError(f"found {end}, {problem}")
    return end


def parse_sink(text: str) -> End:
    """Raises `ValueError` if the text is no sink."""
    expected = "topic:NAME, pub:ADDRESS, push:ADDRESS, req:ADDRESS, parquet:FOLDER, mqtt://HOST/TOPIC or sql:URL"
    end = _parse_end(text, SOCKET_SINKS, expected)
    if end.kind == "topic":
        _check_topic(end.address, end.address.replace("{topic}", "x"))
    if end.kind == "mqtt" and {"+", "#"} & set(parse_mqtt(text).topic):
        raise ValueError(f"found {end}, expected an MQTT topic without + and #; {{key}} stands for a record's key")
    return end


def parse_mqtt(url: str) -> MqttAddress:
    """The topic is taken as it is written, since `#` and `?` mean nothing to a URL of MQTT."""
    found = _MQTT.fullmatch(url)
    if found is None or not 0 < int(found["port"] or 1) < 65536 or "" in found["host"].removesuffix(".").split("."):
        raise ValueError(
            f"found {without_password(url)!r}, expected mqtt://[USER:PASSWORD@]HOST[:PORT]/TOPIC, "
            "such as 'mqtt://127.0.0.1/plant/#'; in a password, write / as %2F, a space as %20 and a comma as %2C"
        )
    user, password = (None if found[name] is None else unquote(found[name]) for name in ("user", "password"))
    port = int(found["port"] or (8883 if found["tls"] else 1883))
    return MqttAddress(found["host"].strip("[]"), port, bool(found["tls"]), user, password, found["topic"])


def _parse_end(text: str, sockets: tuple[str, ...], expected: str) -> End:
    kind, _, address = text.partition(":")
    found = f"found {without_password(text)!r}"
    if kind in ("mqtt", "mqtts"):
        return End("mqtt", text)
    if kind == "parquet":
        return End(kind, check_location(address))
    if kind in SOCKETS and kind not in sockets:
        raise ValueError(
            f"{found}, but KIND is the bridge's own socket: for a program's {kind.upper()}, write {PEERS[kind]}:"
        )
    if kind not in ("topic", "sql", *sockets) or not address:
        raise ValueError(f"{found}, expected {expected}")
    if kind in sockets:
        tcp = _TCP.fullmatch(address)
        if not (0 < int(tcp["port"]) < 65536 if tcp else address.startswith("ipc://") and address != "ipc://"):
            raise ValueError(f"{found}, expected {kind}:tcp://HOST:PORT or {kind}:ipc://PATH")
    return End(kind, address)


def _check_topic(written: str, sample: str) -> None:
    try:
        check_name(sample)
    except InvalidTopic as problem:
        raise ValueError(str(problem).replace(repr(sample), repr(written))) from None


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host in ("localhost", "lo", "lo0")
