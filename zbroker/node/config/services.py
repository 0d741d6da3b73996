"""Reads and checks the entries under `services:`, in a node's file and in the cluster's.

An *entry* has a command: either `zbroker:` with the words after `zbroker`, or `command:` with any program. No shell
runs it. So if it is written as one text, an unquoted pipe or variable in it is refused.

An entry in a node's file runs on that node. An entry in the cluster's file runs on each of its `nodes`, or on one of
the nodes of `one_of`. With neither key, it counts as `one_of` all nodes. But if it has a schedule, or if it is a
`zbroker:` command that a move would break, such as a server on loopback, it stays on the first node.

Only the YAML is checked here. A program, folder or key file that is missing fails its service and not the node, so
`zbroker config check` looks for those.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path

import msgspec

from zbroker.base.encodings import ODD_SPACES, detect_encoding
from zbroker.base.units import format_duration, parse_duration
from zbroker.errors import ConfigError
from zbroker.node.config import paths, yaml
from zbroker.node.config.schedule import check_schedule
from zbroker.node.config.yaml import YamlValue
from zbroker.shared.placement.machines import LOCALHOST, plain_host
from zbroker.shared.topics import did_you_mean

SERVICES_MAX = 200
STOP_TIMEOUT_MS = 30_000
STOP_TIMEOUT_MAX_MS = 3_600_000
KEYS = (
    "zbroker", "command", "nodes", "one_of", "key", "env", "env_file", "folder", "schedule", "timeout", "catch_up",
    "stop_timeout",
)  # fmt: skip

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", re.ASCII)
_VARIABLE = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_SOCKET_END = re.compile(r"[a-z]+:(?P<address>(?:tcp|ipc)://.*)")
_SHELL_OPERATOR = re.compile(r"[|&<]|&&|\|\||[12&]?>.*|.*;")
_SHELL_VARIABLE = re.compile(r"\$[{(]|(?<!/)\$[A-Za-z_]")  # but not MQTT's /$SYS
_NEXT_COMMAND = re.compile(r"\n[^\s-]")
# Unless the text is a `|` block, YAML has made a space of the newline after a backslash.
_QUOTING = re.compile(r"""(?P<continuation>\\\n|(?<=\s)\\ )|'[^']*'|"(?:\\.|[^"\\])*"|\\.""", re.DOTALL)
_QUOTED_VALUE = re.compile(r"""(['"])(.*?)\1(?:\s+#.*)?""")
_TYPOGRAPHIC_QUOTES = tuple("\u2018\u201a\u201c\u201e\u00ab")
_NODES_EXPECTED = "all, or a list of node names"


class Needs(msgspec.Struct, frozen=True):
    """What a service's command needs from its node and from a deployment."""

    runs_own_code: bool = False  # which may open any file
    is_app: bool = False  # two versions must not run together
    rereads_program: bool = False  # an edit needs no restart
    reports: bool = False  # it can fail without ending, and may tell its node what it moves and waits for
    is_notifier: bool = False
    serves_tls: bool = False  # with --tls-cert, whose files it follows, and whose end it tells its node
    listens: bool = False  # on loopback, unless --listen says otherwise
    borrows_key: bool = False  # it runs no user's program, and has no socket without a login: `key` is optional


COMMANDS = {
    "": Needs(runs_own_code=True),  # an entry with `command:`
    "app run": Needs(runs_own_code=True, is_app=True),
    "work": Needs(runs_own_code=True, rereads_program=True),
    "table lock": Needs(runs_own_code=True),
    "bridge": Needs(reports=True),
    "view run": Needs(reports=True, borrows_key=True),
    "notify": Needs(reports=True, is_notifier=True, borrows_key=True),
    "backup": Needs(borrows_key=True),
    "web": Needs(listens=True, serves_tls=True),
    "sql": Needs(listens=True, serves_tls=True, borrows_key=True),
    "console": Needs(listens=True, serves_tls=True),
    "kafka": Needs(listens=True, serves_tls=True),
    "plain": Needs(listens=True),
}


class ServiceConfig(msgspec.Struct, frozen=True, kw_only=True):
    """One service."""

    name: str
    words: tuple[str, ...]
    """The program and its arguments, or with `is_zbroker` the words after `zbroker`."""
    is_zbroker: bool = False
    nodes: tuple[str, ...]
    """The nodes that each run a copy, or with `one_of` the nodes of which one does."""
    one_of: bool = False
    is_shared: bool = False
    """Whether it stands in the cluster's file."""
    key: Path | None = None
    env: tuple[tuple[str, str], ...] = ()
    env_file: Path | None = None
    folder: Path
    schedule: str = ""
    timeout: int | None = None
    """Milliseconds after which a scheduled run is stopped."""
    catch_up: bool = True
    """Whether a run that was missed or interrupted is made up."""
    stop_timeout: int = STOP_TIMEOUT_MS
    """Milliseconds from SIGTERM to SIGKILL."""
    file: Path
    """The YAML file that has the entry."""
    locations: Mapping[str, str] = {}
    """`file:line:column` of each key's value."""

    @property
    def needs(self) -> Needs:
        """The row of `COMMANDS` for the first words after `zbroker`."""
        words = self.words if self.is_zbroker else ("",)
        return COMMANDS.get(" ".join(words[:2])) or COMMANDS.get(words[0], Needs())

    @property
    def process(self) -> tuple[object, ...]:
        """The settings whose change restarts a running copy."""
        return (self.words, self.is_zbroker, self.key, self.env, self.env_file, self.folder, bool(self.schedule))

    @property
    def digest(self) -> str:
        """A hash of what the entry runs. It leaves out paths, which differ between machines."""
        import hashlib  # it loads OpenSSL, which costs a node without services 3 MiB

        return hashlib.sha256(repr((self.words, self.is_zbroker, self.env, self.schedule)).encode()).hexdigest()[:8]


def read_services(
    own: YamlValue | None, shared: YamlValue | None, node: str, nodes: Sequence[str], cluster_key: Path | None
) -> tuple[ServiceConfig, ...]:
    """Returns the services of the cluster's file (`shared`) and of the node's file (`own`)."""
    services: dict[str, ServiceConfig] = {}
    for name, (key, value) in _entries(shared).items():
        fields = _fields(key, value)
        listed = _listed_nodes(fields, nodes, known=nodes)
        services[name] = _with_key(_service(name, fields, listed, is_shared=True), key, fields, cluster_key)
    for name, (key, value) in _entries(own).items():
        if name in services:
            key.fail(f"the service {name!r} is in the cluster's file too; give one of them another name")
        fields = _fields(key, value)
        for placement in ("nodes", "one_of"):
            if placement in fields:
                fields[placement].fail(
                    f"found {placement!r} in a node's file, whose services run on that node; remove it, or move the "
                    "service to the cluster's file"
                )
        services[name] = _with_key(_service(name, fields, (node,), is_shared=False), key, fields, cluster_key)
    return tuple(services.values())


def read_dev_services(file: Path, nodes: Sequence[str], key: Path | None) -> tuple[ServiceConfig, ...]:
    """Returns the services of any file for `zbroker dev`, whose nodes and key stand in for those of the file."""
    root = yaml.read(file)
    entries = root.entries("a mapping with `services:`")
    if "services" not in entries:
        root.fail("the key 'services' is missing")
    stand_ins: dict[str, str] = {}
    listed: tuple[str, ...]
    services = []
    for name, (name_item, value) in _entries(entries["services"][1]).items():
        fields = _fields(name_item, value)
        if "node" in entries:
            listed = (nodes[0],)
        else:
            listed = _listed_nodes(fields, nodes, known=None)
        for each in listed:
            stand_ins.setdefault(each, each if each in nodes else nodes[len(stand_ins) % len(nodes)])
        placed = tuple(dict.fromkeys(stand_ins[each] for each in listed))
        service = _service(name, fields, placed, is_shared="node" not in entries)
        services.append(msgspec.structs.replace(service, key=key))
    return tuple(services)


def read_env_file(file: Path) -> dict[str, str]:
    """Returns the variables in lines of `NAME=value`. Raises `ConfigError`, which never quotes a line."""
    try:
        data = file.read_bytes()
        text = data.decode(detect_encoding(data), errors="surrogateescape").lstrip("\ufeff")
    except OSError as error:
        raise ConfigError(f"the env_file {file} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"the env_file {file} is not text; save it as UTF-8") from None
    variables = {}
    for number, line in enumerate(map(str.strip, re.split(r"\r\n?|\n", text)), 1):
        if not line or line.startswith("#"):
            continue
        name, equals, value = (part.strip() for part in re.sub(r"^export\s", "", line).partition("="))
        if not (equals and _VARIABLE.fullmatch(name)) or "\0" in value:
            raise ConfigError(f"{file}:{number}: expected NAME=value")
        if name == "ZBROKER_KEY":
            raise ConfigError(f"{file}:{number}: found ZBROKER_KEY; name the key file with the service's `key`")
        variables[name] = _unquote(value, f"{file}:{number}")
    return variables


def _unquote(value: str, location: str) -> str:
    """Returns a value of an `env_file` without its quotes, and without a comment after them."""
    if quoted := _QUOTED_VALUE.fullmatch(value):
        return quoted[2]
    if value.startswith(("'", '"')):
        raise ConfigError(
            f"{location}: the value begins with a quote and does not end with it; keep a value on one line, and put "
            "the other kind of quotes around a value that has a quote"
        )
    if value.startswith(_TYPOGRAPHIC_QUOTES):
        raise ConfigError(f'{location}: found typographic quotes, expected straight ones (") or none')
    if re.search(r"\s#", value):  # a comment for a shell, and a part of the value for systemd
        raise ConfigError(f"{location}: a # after a space may be a comment or not; put the value in quotes")
    return value


def _entries(item: YamlValue | None) -> dict[str, tuple[YamlValue, YamlValue]]:
    if item is None or item.describe() == "nothing":  # all entries may be commented out
        return {}
    entries = item.entries("a mapping of names to services")
    if len(entries) > SERVICES_MAX:
        item.fail(f"found {len(entries)} services, expected at most {SERVICES_MAX}")
    return entries


def _fields(key: YamlValue, value: YamlValue) -> dict[str, YamlValue]:
    """Returns an entry's keys, once they fit together."""
    name = key.string("a service's name")
    if not _NAME.fullmatch(name):
        key.fail(f"found {name!r}, expected a name of up to 63 letters, digits, dots, underscores and hyphens")
    fields = value.fields(KEYS, expected=f"the keys of the service {name!r}, such as 'zbroker' or 'command'")
    if ("zbroker" in fields) == ("command" in fields):
        key.fail(f"the service {name!r} needs either 'zbroker' or 'command'")
    if "nodes" in fields and "one_of" in fields:
        fields["one_of"].fail("found both 'nodes' (a copy on each) and 'one_of' (one copy), expected one of them")
    for setting in ("timeout", "catch_up"):
        if setting in fields and "schedule" not in fields:
            fields[setting].fail(f"found {setting!r}, which applies to scheduled runs; remove it, or add a 'schedule'")
    return fields


def _with_key(
    service: ServiceConfig, name: YamlValue, fields: Mapping[str, YamlValue], cluster_key: Path | None
) -> ServiceConfig:
    """Returns a service with the key file that it runs with: its own, or the cluster's if it may borrow that."""
    if cluster_key is None:
        return service
    if "key" in fields:
        return msgspec.structs.replace(service, key=paths.absolute_file(fields["key"], "the path of a key file"))
    if not service.needs.borrows_key:
        name.fail(
            f"the service {service.name!r} needs a 'key', since the cluster has keys; `zbroker user add` writes a key "
            "file"
        )
    return msgspec.structs.replace(service, key=cluster_key)


def _listed_nodes(
    fields: Mapping[str, YamlValue], every: Sequence[str], known: Sequence[str] | None
) -> tuple[str, ...]:
    item = fields.get("nodes", fields.get("one_of"))
    if item is None:
        return tuple(every)
    if item.describe() != "a list":
        text = item.text(_NODES_EXPECTED)
        if text != "all":
            item.fail(f"found {text!r}, expected {_NODES_EXPECTED}, such as [{text}]")
        return tuple(every)
    listed: list[str] = []
    for element in item.elements(_NODES_EXPECTED):
        name = element.string("a node's name")
        if known is not None and name not in known:
            element.fail(f"node {name!r} is not among the cluster's nodes{did_you_mean(name, known)}")
        if name in listed:
            element.fail(f"node {name!r} is given twice")
        listed.append(name)
    if not listed:
        item.fail(f"found no node, expected {_NODES_EXPECTED}")
    return tuple(listed)


def _is_tied_to_a_machine(words: Sequence[str]) -> bool:
    """Returns whether a move would break the command after `zbroker`."""
    return _is_reached_only_locally(words) or _is_bridge_from_sub(words)


def _is_reached_only_locally(words: Sequence[str]) -> bool:
    """Returns whether the command after `zbroker` listens where only programs of its own machine can connect."""
    if words[0] == "bridge":
        addresses = [found["address"] for word in words if (found := _SOCKET_END.fullmatch(word))]
        return "--bind" in words and any(one.startswith("ipc://") or _is_loopback(one) for one in addresses)
    if not COMMANDS.get(words[0], Needs()).listens:
        return False
    parts = [part for word in words for part in (word.split("=", 1) if word.startswith("--listen=") else [word])]
    given = [value for option, value in pairwise(parts) if option == "--listen"]
    return not given or _is_loopback(given[-1])


def _is_loopback(address: str) -> bool:
    host = address.removeprefix("tcp://").rpartition(":")[0].strip("[]")
    return plain_host(host) in (LOCALHOST, "lo", "lo0")  # ZeroMQ also binds to an interface


def _is_bridge_from_sub(words: Sequence[str]) -> bool:
    return words[0] == "bridge" and any(word.startswith("sub:") for word in words)


def _service(name: str, fields: Mapping[str, YamlValue], nodes: tuple[str, ...], *, is_shared: bool) -> ServiceConfig:
    def path(key: str, expected: str) -> Path | None:
        return paths.absolute_file(fields[key], expected) if key in fields else None

    is_zbroker = "zbroker" in fields
    command = fields["zbroker" if is_zbroker else "command"]
    words = _words(command.as_secret())
    one_of = is_shared and "nodes" not in fields
    if one_of and "one_of" not in fields and ("schedule" in fields or (is_zbroker and _is_tied_to_a_machine(words))):
        # A cluster grows at the end of its list, so the service stays where it has always run.
        nodes, one_of = nodes[:1], False
    if is_zbroker:
        _check_zbroker(command, words, one_of=one_of)
    if "schedule" not in fields and "--afresh" in words and ("app", "run") in pairwise(words):
        command.fail(
            "found --afresh, which would empty the app's output at each start, and send its old alarms again; remove "
            "it. To compute the results again, stop the service, and run that command once by hand"
        )
    schedule = ""
    if "schedule" in fields:
        schedule = fields["schedule"].parsed(check_schedule, 'a cron expression in quotes, such as "0 2 * * *"')
        if one_of:
            fields["schedule"].fail(
                "a schedule needs 'nodes' instead of 'one_of', since a node keeps the last run in its data folder"
            )
    file = paths.absolute(command.file)
    return ServiceConfig(
        name=name,
        words=words,
        is_zbroker=is_zbroker,
        nodes=nodes,
        one_of=one_of,
        is_shared=is_shared,
        env=_env(fields["env"].as_secret()) if "env" in fields else (),
        env_file=path("env_file", "the path of a file with lines of NAME=value"),
        folder=path("folder", "the path of a folder") or file.parent,
        schedule=schedule,
        timeout=_timeout(fields["timeout"]) if "timeout" in fields else None,
        catch_up=fields["catch_up"].flag() if "catch_up" in fields else True,
        stop_timeout=_stop_timeout(fields["stop_timeout"]) if "stop_timeout" in fields else STOP_TIMEOUT_MS,
        file=file,
        locations={key: value.location for key, value in fields.items()},
    )


def _words(item: YamlValue) -> tuple[str, ...]:
    """Returns a command's words. Errors never quote them, since a URL may have a password."""
    if item.describe() == "a list":
        words = [element.text("a word") for element in item.elements("a list of words")]
    else:
        words = _split(item, item.text("a command, as one text or as a list of words"))
    if not words or not words[0]:
        item.fail("found no command")
    if any("\0" in word for word in words):
        item.fail("found a null byte in the command")
    return tuple(words)


def _split(item: YamlValue, text: str) -> list[str]:
    """Returns the words as a shell would split them, and refuses what only a shell could do."""
    text = _QUOTING.sub(lambda found: "" if found["continuation"] else found[0], text.strip())
    try:
        words = shlex.split(text)
    except ValueError as problem:
        item.fail(f"the command cannot be split into words: {str(problem).lower()}")
    unquoted = _QUOTING.sub(".", text)
    advice = "and no shell runs; write `command: [sh, -c, '…']`"
    if any(_SHELL_OPERATOR.fullmatch(word) for word in unquoted.split()):
        item.fail(f"found a pipe, a redirection, ; or & in the command, {advice}")
    if _NEXT_COMMAND.search(unquoted):
        item.fail(f"found a second command on the next line, {advice}, or end the line before it with a backslash")
    if _SHELL_VARIABLE.search(unquoted):
        item.fail(f"found a $ that a shell would expand, {advice}, or put a $ that is text in single quotes")
    if ODD_SPACES.search(unquoted):
        item.fail("found a no-break space or the like in the command, expected a plain space; type it again")
    if any(word.rpartition("=")[2].startswith(_TYPOGRAPHIC_QUOTES) for word in unquoted.split()):
        item.fail('found typographic quotes in the command, expected straight ones (")')
    return words


def _check_zbroker(item: YamlValue, words: Sequence[str], *, one_of: bool) -> None:
    """Refuses commands that would do harm as services. A node does this too, so it needs no command's parser."""
    if words[0] == "zbroker":
        item.fail("found 'zbroker' twice, expected only the words after it")
    options = {word.partition("=")[0] for word in words}
    if words[0] == "console" and options.isdisjoint(("--tls-cert", "--behind-proxy")):
        item.fail(
            "a personal console would write a link that signs in to the log; share it with --tls-cert or --behind-proxy"
        )
    if one_of and _is_bridge_from_sub(words):
        item.fail(SUB_NEEDS_NODE)


SUB_NEEDS_NODE = "a bridge from sub: needs 'nodes', such as [hall]: in a fail-over, two copies would store twice"


def _env(item: YamlValue) -> tuple[tuple[str, str], ...]:
    variables = []
    for name, (key, value) in item.entries("a mapping of variables to values, as in `NAME: value`").items():
        if not _VARIABLE.fullmatch(name):
            key.fail("expected a variable's name of letters, digits and underscores, as in `NAME: value`")
        if name == "ZBROKER_KEY":
            key.fail("found ZBROKER_KEY; name the key file with the service's 'key'")
        text = value.text("a text or a number")
        if "\0" in text:
            value.fail("found a null byte in the value")
        variables.append((name, text))
    return tuple(sorted(variables))


def _timeout(item: YamlValue) -> int:
    duration = item.parsed(parse_duration, "a duration such as 2h")
    if duration < 1000:
        item.fail(f"found {item.text('')!r}, expected at least 1s; leave 'timeout' out for no limit")
    return duration


def _stop_timeout(item: YamlValue) -> int:
    duration = item.parsed(parse_duration, "a duration such as 30s")
    if duration > STOP_TIMEOUT_MAX_MS:
        item.fail(f"found {item.text('')!r}, expected at most {format_duration(STOP_TIMEOUT_MAX_MS)}")
    return duration
