"""A node's configuration, read from a YAML file and checked as a whole.

`load` checks every value, and values against each other. A mistake raises a `ConfigError` that names the file, line and
column, what was found and what was expected. An unknown key is an error too. Loading never looks up a host, opens a
port or makes a folder.

`_config` reads the keys at the top of the file, `_cluster` those under `cluster`, `_node` those of one node, and
`_limits` those under `limits`. The keys under `topics` are the settings of `zbroker.shared.topics`.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

import msgspec

from zbroker.base.plain_address import PLAIN_PORT
from zbroker.base.units import (
    Address,
    UnitError,
    format_duration,
    format_size,
    parse_duration,
    parse_host,
    parse_size,
)
from zbroker.errors import InvalidSetting
from zbroker.node.config import addresses, paths, yaml
from zbroker.node.config.addresses import CLIENT_PORTS, PORTS_PER_NODE
from zbroker.node.config.mqtt import reach_warning, read_routes, read_server
from zbroker.node.config.services import ServiceConfig, read_dev_services, read_services
from zbroker.node.config.yaml import YamlValue
from zbroker.protocol.frame_size import DEFAULT_FRAME, DEFAULT_MEMORY, FRAME_MAX, FRAME_OVERHEAD, default_frame
from zbroker.shared import topics
from zbroker.shared.kafka.settings import FETCH_COMPRESSIONS, GatewaySettings, default_advertised
from zbroker.shared.mqtt.routes import Route, routes_text
from zbroker.shared.mqtt.settings import MqttSettings
from zbroker.shared.placement.machines import SEVERAL_NODES, first_voters, group_by_host, plain_host

NODES_MAX = 255

SESSION_TIMEOUT = 1000
"""The default session timeout, in milliseconds."""
MAX_TRANSACTION_TIMEOUT = 3_600_000
"""The default limit of a transaction's timeout, in milliseconds: Flink asks for an hour."""
_DURATIONS = {
    "session_timeout": (300, 60_000),  # a short pause of a process must not fence its node
    "max_transaction_timeout": (1000, 7 * 86_400_000),  # an idle id expires after that
}
"""The cluster's durations, with their bounds in milliseconds."""
_NODE_KEYS = (
    "node", "data", "cluster", "http", "http_hosts", "limits", "kafka", "plain", "mqtt", "services", "dev_services",
)  # fmt: skip
_CLUSTER_KEYS = (
    "name", "nodes", "voters", *_DURATIONS, "topics", "key", "open", "services", "mqtt_routes",
    "max_offsets_retention",  # has no effect, but a file with it stays valid
)  # fmt: skip

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", re.ASCII)
_NAME_EXPECTED = "a name of up to 63 letters, digits, dots, underscores and hyphens"


class Limits(msgspec.Struct, frozen=True):
    """The limits of one node. Sizes are in bytes."""

    frame: int = DEFAULT_FRAME
    """The largest frame that the node accepts from a client. It follows `memory` unless the file sets it."""
    memory: int = DEFAULT_MEMORY
    """The most memory for requests and replies in flight."""
    clients: int = 10_000
    """The most clients that may be connected at once."""


class NodeConfig(msgspec.Struct, frozen=True):
    """One node of the cluster."""

    name: str
    address: Address
    """The address of the node's base port."""
    listen: str | None = None
    """The numeric address that the node binds: `::` for all, `0.0.0.0` for all of IPv4. None: follows `address`."""
    rack: str | None = None
    advertised: Address | None = None
    """The address of the base port for clients; the push port is one higher. None: clients use `address`."""


class ClusterConfig(msgspec.Struct, frozen=True):
    """The part of the configuration that is the same on all nodes of a cluster."""

    name: str
    nodes: tuple[NodeConfig, ...]
    """All nodes, in the order of the file."""
    voters: tuple[str, ...]
    """Names of the nodes that elect the controller."""
    topics: Mapping[str, topics.SettingValue]
    """Parsed defaults for new topics, for `zbroker.shared.topics.new_settings`."""
    session_timeout: int = SESSION_TIMEOUT
    """After so many milliseconds without a heartbeat, the controller fences a node."""
    key: Path | None = None
    """The absolute path of the cluster's key file. None: there are no keys and no rights."""
    open: bool = False
    """Whether a node without keys may listen where other machines reach it."""
    max_transaction_timeout: int = MAX_TRANSACTION_TIMEOUT
    """The longest timeout that a producer may give its transactions, in milliseconds."""
    mqtt_routes: tuple[Route, ...] = ()
    """Which topics store which MQTT messages, in the order of the file."""

    @property
    def machines(self) -> dict[str, str]:
        """Each node's machine, by node name."""
        return group_by_host({node.name: node.address.host for node in self.nodes})

    def to_strings(self) -> dict[str, str]:
        """The settings that must be the same in all nodes' files, by key, without those that have their default."""
        default = topics.TopicSettings()
        found = {f"nodes.{node.name}": str(node.address) for node in self.nodes}
        if self.voters != first_voters([node.name for node in self.nodes]):
            found["voters"] = ", ".join(self.voters)
        if self.session_timeout != SESSION_TIMEOUT:
            found["session_timeout"] = format_duration(self.session_timeout)
        if self.max_transaction_timeout != MAX_TRANSACTION_TIMEOUT:
            found["max_transaction_timeout"] = format_duration(self.max_transaction_timeout)
        if self.mqtt_routes:
            found["mqtt_routes"] = routes_text(self.mqtt_routes)
        for name, value in self.topics.items():
            # No fixed value is the default of these: two depend on the number of nodes, and one on the version.
            if name in ("replicas", "min_insync", "retention") or value != getattr(default, name):
                found[f"topics.{name}"] = str(topics.SETTINGS[name].format(value))
        return found


class Config(msgspec.Struct, frozen=True):
    """The whole configuration of one node."""

    node: str
    """The name of this node."""
    data: Path
    """The absolute path of the data folder."""
    cluster: ClusterConfig
    http: Address | None = None
    """The address that serves /metrics and /health. None: neither is served."""
    http_hosts: tuple[str, ...] = ()
    """Host names that HTTP requests may use, beside the names and addresses of the cluster's nodes."""
    limits: Limits = Limits()
    kafka: GatewaySettings | None = None
    """The gateway for Kafka's clients that this node runs, if any."""
    warning: str = ""
    """What the file says that works, but may not be meant."""
    services: tuple[ServiceConfig, ...] = ()
    """The services of the cluster's file, including those of other nodes, and those of this node's file."""
    plain: Address | None = None
    """The address of the plain port, if this node runs it."""
    mqtt: MqttSettings | None = None
    """The MQTT server that this node runs, if any."""

    @property
    def servers(self) -> tuple[Address, ...]:
        """The addresses of all nodes, this node's first."""
        return tuple(dict.fromkeys(node.address for node in (self.this_node, *self.cluster.nodes)))

    @property
    def this_node(self) -> NodeConfig:
        """This node's entry in `cluster.nodes`."""
        return next(node for node in self.cluster.nodes if node.name == self.node)

    @property
    def ports(self) -> set[int]:
        """All ports that this node listens on."""
        base = self.this_node.address.port
        return {*range(base, base + PORTS_PER_NODE), *([self.http.port] if self.http else ())}


def needing_restart(running: Config, read: Config) -> list[str]:
    """Returns the keys of the settings that differ, and that a node takes only at its start."""
    before, after = _start_settings(running), _start_settings(read)
    return [key for key in before | after if before.get(key) != after.get(key)]


def _start_settings(config: Config) -> dict[str, object]:
    """Returns all settings but `services`, by key. What a gateway takes from other settings is left out."""
    replace, cluster, own = msgspec.structs.replace, config.cluster, config.this_node
    found: dict[str, object] = {key: getattr(config, key) for key in ("data", "http", "http_hosts", "limits", "plain")}
    found |= {"name": cluster.name, "key": cluster.key, "open": cluster.open, **cluster.to_strings()}
    found[f"nodes.{own.name}"] = own
    if (kafka := config.kafka) is not None:
        is_derived = kafka.advertised == default_advertised(kafka.listen, (own.advertised or own.address).host)
        advertised = kafka.listen if is_derived else kafka.advertised
        found["kafka"] = replace(kafka, advertised=advertised, servers=(), key="", open=False)
    if config.mqtt is not None:
        found["mqtt"] = replace(config.mqtt, servers=(), key="", routes=())
    return found


def load(file: str | os.PathLike[str]) -> Config:
    """Reads a node's configuration from its file, and from the cluster's file if that one names it.

    Raises:
        ConfigError: a file cannot be read or has a mistake; `.details` has `file`, `line` and `column`.
    """
    return _config(yaml.read(Path(file)))


def loads(text: str, file: str | os.PathLike[str] = "node.yaml") -> Config:
    """Reads a node's configuration from text, like `load`.

    Args:
        text: the YAML.
        file: the file's name for error sentences. Relative paths start at its folder. The file need not exist.
    """
    return _config(yaml.parse(text.encode(), Path(file)))


def template() -> str:
    """The commented configuration of a cluster of one node that `zbroker config init` writes."""
    import importlib.resources  # it brings tempfile and shutil, which a node does not need

    return importlib.resources.files("zbroker").joinpath("node1.yaml").read_text(encoding="utf-8")


# The file itself ---------------------------------------------------------------------------------


def _config(root: YamlValue) -> Config:
    expected = "a node's configuration"
    _refuse_key(root, expected, "mqtt_routes", "beside the cluster's name, since all nodes need the same routes")
    fields = root.fields(_NODE_KEYS, required=("node", "data", "cluster"), expected=expected)
    limits = _limits(fields["limits"]) if "limits" in fields else Limits()
    cluster_item = _load_included(fields["cluster"])
    cluster = _cluster(cluster_item, limits)
    if "limits" in fields and "max_batch" not in cluster.topics:
        _check_frame(topics.TopicSettings().max_batch, limits, fields["limits"])
    node = fields["node"].string("the name of one of the cluster's nodes")
    names = [member.name for member in cluster.nodes]
    if node not in names:
        advice = topics.did_you_mean(node, names) if len(names) > 1 else f", expected {names[0]!r}. {SEVERAL_NODES}"
        fields["node"].fail(f"node {node!r} is not among the cluster's nodes{advice}")
    hosts = _http_hosts(fields["http_hosts"]) if "http_hosts" in fields else ()
    data, warning = paths.data_folder(fields["data"])
    config = Config(node=node, data=data, cluster=cluster, http_hosts=hosts, limits=limits, warning=warning)
    config = msgspec.structs.replace(config, services=_services(fields, cluster_item, config))
    if "http" in fields:
        http = _listen_address(fields["http"], config, "127.0.0.1:5554", addresses.http_address_or_name)
        config = msgspec.structs.replace(config, http=http)
    if "kafka" in fields:
        config = msgspec.structs.replace(config, kafka=_kafka(fields["kafka"], config))
    if "plain" in fields:
        config = msgspec.structs.replace(config, plain=_plain(fields["plain"], config))
    if "mqtt" in fields:
        server = _mqtt(fields["mqtt"], config)
        warning = "; ".join(filter(None, (warning, reach_warning(server))))
        config = msgspec.structs.replace(config, mqtt=server, warning=warning)
    return config


def _refuse_key(item: YamlValue, expected: str, name: str, place: str) -> None:
    """Fails if a mapping has a key that belongs in another place."""
    if entry := item.entries(expected).get(name):
        entry[0].fail(f"found the key {name!r} here, expected it {place}")


def _services(fields: Mapping[str, YamlValue], cluster: YamlValue, config: Config) -> tuple[ServiceConfig, ...]:
    names = [node.name for node in config.cluster.nodes]
    key = config.cluster.key
    if "dev_services" in fields:  # `zbroker dev --services` writes this key
        return read_dev_services(paths.absolute_file(fields["dev_services"], "the path of a YAML file"), names, key)
    shared = cluster.fields(_CLUSTER_KEYS, expected="a cluster").get("services")
    return read_services(fields.get("services"), shared, config.node, names, key)


def _listen_address(
    item: YamlValue, config: Config, example: str, parse: Callable[[str], Address] = addresses.http_address
) -> Address:
    """The address for HTTP or a gateway. Its port must not be one of the ports of a node on this machine."""
    listen = item.parsed(parse, f"HOST:PORT, such as {example}")
    here = plain_host(config.this_node.address.host)
    for node in config.cluster.nodes:
        base = node.address.port
        if plain_host(node.address.host) == here and base <= listen.port < base + PORTS_PER_NODE:
            item.fail(
                f"found port {listen.port}, expected one outside {base} to {base + PORTS_PER_NODE - 1}, "
                f"which {node.name} needs for itself"
            )
    if config.http is not None and listen.port == config.http.port:
        item.fail(f"found port {listen.port}, expected another than that of 'http'")
    return listen


def _kafka(item: YamlValue, config: Config) -> GatewaySettings:
    """The gateway's settings: an address alone, or a mapping."""
    names = ("listen", "advertised", "auto_create", "fetch_compression", "tls_cert", "tls_key")
    fields = item.fields(names, required=("listen",), expected="a gateway") if item.is_mapping else {"listen": item}
    listen, own = _listen_address(fields["listen"], config, "127.0.0.1:9092"), config.this_node
    values: dict[str, Any] = {"advertised": default_advertised(listen, (own.advertised or own.address).host)}
    for name, value in fields.items():
        if name == "advertised":
            values[name] = addresses.connectable_address(value, "HOST:PORT, such as kafka.lan:9092", 1)
        elif name == "auto_create":
            values[name] = value.parsed(_parse_auto_create, "a number of partitions")
        elif name == "fetch_compression":
            values[name] = value.text("a compression")
            if values[name] not in FETCH_COMPRESSIONS:
                value.fail(f"found {values[name]!r}, expected {' or '.join(FETCH_COMPRESSIONS)}")
        elif name != "listen":
            values[name] = str(paths.absolute_file(value, "the path of a PEM file"))
    settings = GatewaySettings(
        listen=listen, servers=config.servers,
        node=own.name, key=str(config.cluster.key or ""), open=config.cluster.open, **values,
    )  # fmt: skip
    if problem := settings.problem():
        item.fail(problem)
    return settings


def _plain(item: YamlValue, config: Config) -> Address:
    """Returns the plain port's address, which stands alone or in a mapping."""
    if item.is_mapping:
        item = item.fields(("listen",), required=("listen",), expected="the plain port")["listen"]
    listen = _listen_address(item, config, f"127.0.0.1:{PLAIN_PORT}")
    if config.kafka is not None and listen.port == config.kafka.listen.port:
        item.fail(f"found port {listen.port}, expected another than that of 'kafka'")
    if not (config.cluster.key or config.cluster.open or ipaddress.ip_address(listen.host).is_loopback):
        item.fail(
            f"the plain port on {listen} can be reached by others, and there is no key; give the cluster keys, or "
            "write 'open: true' beside the cluster's name to let everybody in"
        )
    return listen


def _mqtt(item: YamlValue, config: Config) -> MqttSettings:
    """Returns the MQTT server's settings."""
    gateways = {"kafka": config.kafka and config.kafka.listen, "plain": config.plain}

    def read_address(value: YamlValue, example: str) -> Address:
        listen = _listen_address(value, config, example)
        for name, other in gateways.items():
            if isinstance(other, Address) and other.port == listen.port:
                value.fail(f"found port {listen.port}, expected another than that of {name!r}")
        return listen

    cluster = config.cluster
    given = MqttSettings(
        node=config.node, servers=config.servers, key=str(cluster.key or ""), routes=cluster.mqtt_routes
    )
    return read_server(item, given, read_address, is_open=cluster.open)


def _parse_auto_create(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,9}", text) or int(text) > topics.PARTITIONS_MAX:
        raise UnitError(
            f"found {text!r}, expected how many partitions new topics get: 0 (off) to {topics.PARTITIONS_MAX}"
        )
    return int(text)


def _http_hosts(item: YamlValue) -> tuple[str, ...]:
    """Host names as in a URL, without the port."""
    elements = item.elements("a list of host names, such as [lab1.example.org]")
    return tuple(element.parsed(parse_host, "a host name") for element in elements)


def _limits(item: YamlValue) -> Limits:
    fields = item.fields(Limits.__struct_fields__, expected="limits")
    ranges = {
        "frame": (64 << 10, FRAME_MAX),
        "memory": (1 << 20, 1 << 50),
        "clients": (1, 1_000_000),
    }
    values = {name: _limit(value, name, *ranges[name]) for name, value in fields.items()}
    values.setdefault("frame", default_frame(values.get("memory", DEFAULT_MEMORY)))
    limits = Limits(**values)
    if limits.memory < 2 * limits.frame:
        at = fields.get("memory", fields.get("frame", item))
        at.fail(
            f"found memory {format_size(limits.memory)}, expected at least twice "
            f"the frame of {format_size(limits.frame)}"
        )
    return limits


def _limit(item: YamlValue, name: str, low: int, high: int) -> int:
    if name in ("frame", "memory"):
        value = item.parsed(parse_size, "a size such as 64KiB or 1GiB")
        bounds = f"{format_size(low)} to {format_size(high)}"
    else:
        value = item.parsed(_parse_int, "a whole number")
        bounds = f"{low} to {high}"
    if not low <= value <= high:
        item.fail(f"found {item.text('')!r}, expected {bounds}")
    return value


# The cluster -------------------------------------------------------------------------------------


def _load_included(item: YamlValue) -> YamlValue:
    """The cluster's mapping: either this item, or the content of the file that the item names."""
    if item.is_mapping:
        return item
    file = paths.file_path(item, "a mapping, or the name of a file that holds it")
    # A node's folder that is not installed yet has the cluster's file in the shared folder beside it.
    shared = paths.absolute(file).parent.parent / paths.SHARED / file.name
    if not os.path.isfile(file) and os.path.isfile(shared):
        file = shared
    if not os.path.isfile(file):
        item.fail(f"found {item.text('')!r}, expected a mapping, or a file: there is no file {file}")
    included = yaml.read(file)
    if included.is_mapping:
        for name, (key, _) in included.entries("a cluster").items():
            if name in ("cluster", "node", "data"):
                key.fail(
                    f"found the key {name!r}, expected what stands under 'cluster' itself: {', '.join(_CLUSTER_KEYS)}"
                )
    return included


def _cluster(item: YamlValue, limits: Limits) -> ClusterConfig:
    _refuse_key(item, "a cluster", "mqtt", "in each node's file, beside 'node'; the cluster has only 'mqtt_routes'")
    fields = item.fields(_CLUSTER_KEYS, required=("name", "nodes"), expected="a cluster")
    name = _name(fields["name"])
    nodes = read_nodes(fields["nodes"])
    names = tuple(node.name for node in nodes)
    # The default ignores machines, as in every release. A file's voters found a cluster once all their disks are empty,
    # so another default could found a second cluster beside the existing one.
    voters = _voters(fields["voters"], names) if "voters" in fields else first_voters(names)
    defaults = _topics(fields["topics"], len(nodes), limits) if "topics" in fields else {}
    is_open = "open" in fields and fields["open"].flag()
    if is_open and "key" in fields:
        fields["open"].fail("found both 'key' and 'open: true', expected one: keys let only known users in")
    key = paths.absolute_file(fields["key"], "the path of a key file") if "key" in fields else None
    cluster = ClusterConfig(
        name=name, nodes=nodes, voters=voters, topics=MappingProxyType(defaults), key=key, open=is_open
    )
    durations = {name: _duration(fields[name], *bounds) for name, bounds in _DURATIONS.items() if name in fields}
    routes = read_routes(fields["mqtt_routes"]) if "mqtt_routes" in fields else ()
    return msgspec.structs.replace(cluster, mqtt_routes=routes, **durations)


def _duration(item: YamlValue, low: int, high: int) -> int:
    duration = item.parsed(parse_duration, "a duration such as 1s or 500ms")
    if not low <= duration <= high:
        item.fail(f"found {item.text('')!r}, expected {format_duration(low)} to {format_duration(high)}")
    return duration


def read_nodes(item: YamlValue) -> tuple[NodeConfig, ...]:
    """Returns the nodes of a cluster's `nodes:` section."""
    entries = item.entries("a mapping of node names to addresses")
    if not 1 <= len(entries) <= NODES_MAX:
        item.fail(f"found {len(entries)} nodes, expected 1 to {NODES_MAX}")
    nodes: list[NodeConfig] = []
    for key, value in entries.values():
        node, at = _node(_name(key), value)
        for other in nodes:
            distance = abs(node.address.port - other.address.port)
            if plain_host(node.address.host) == plain_host(other.address.host) and distance < PORTS_PER_NODE:
                at.fail(
                    f"found base port {node.address.port}, expected one at least "
                    f"{PORTS_PER_NODE} away from {other.address.port} of {other.name} on the same host"
                )
            if addresses.client_ports_overlap(node.advertised, other.advertised):
                at.fail(
                    f"found that {node.name} is advertised at {node.advertised}, expected two ports of its own: "
                    f"{other.name} is advertised at {other.advertised}"
                )
        nodes.append(node)
    return tuple(nodes)


def _node(name: str, item: YamlValue) -> tuple[NodeConfig, YamlValue]:
    """A node, and the item with its address, for error sentences."""
    expected = "HOST:PORT, such as 192.168.1.11:5550"
    if not item.is_mapping:
        return NodeConfig(name=name, address=addresses.connectable_address(item, expected)), item
    fields = item.fields(("address", "listen", "rack", "advertised"), required=("address",), expected="a node")
    node = NodeConfig(
        name=name,
        address=addresses.connectable_address(fields["address"], expected),
        listen=fields["listen"].parsed(addresses.listen_host, "a numeric address of this machine")
        if "listen" in fields
        else None,
        rack=_name(fields["rack"]) if "rack" in fields else None,
        advertised=addresses.connectable_address(fields["advertised"], expected, CLIENT_PORTS)
        if "advertised" in fields
        else None,
    )
    return node, fields["address"]


def _voters(item: YamlValue, names: tuple[str, ...]) -> tuple[str, ...]:
    voters: list[str] = []
    for element in item.elements("a list of node names"):
        voter = element.string("a node's name")
        if voter not in names:
            known = topics.did_you_mean(voter, names)
            element.fail(f"voter {voter!r} is not among the cluster's nodes{known}")
        if voter in voters:
            element.fail(f"voter {voter!r} is given twice")
        voters.append(voter)
    if not voters:
        item.fail("found no voter, expected at least one")
    return tuple(voters)


def _topics(item: YamlValue, nodes: int, limits: Limits) -> dict[str, topics.SettingValue]:
    """The defaults for new topics. A topic with all of them must be possible in this cluster."""
    fields = item.fields(tuple(topics.SETTINGS), expected="topic settings")
    values: dict[str, topics.SettingValue] = {}
    for name, value in fields.items():
        text = value.text("a value")
        try:
            values[name] = topics.parse_setting(name, text)
        except InvalidSetting as problem:
            value.fail(problem.message)
    try:
        settings = topics.new_settings(values, nodes=nodes)
    except InvalidSetting as problem:
        fields.get(problem.details["setting"], item).fail(problem.message)
    if "max_batch" in fields:
        _check_frame(settings.max_batch, limits, fields["max_batch"])
    return values


def _check_frame(max_batch: int, limits: Limits, item: YamlValue) -> None:
    """Checks that the largest batch fits into one frame."""
    room = limits.frame - FRAME_OVERHEAD
    if max_batch > room:
        item.fail(
            f"found max_batch {format_size(max_batch)}, expected at most {format_size(room)}, "
            f"for a frame is limited to {format_size(limits.frame)} (limits: frame, by default a quarter of memory)"
        )


# Values ------------------------------------------------------------------------------------------


def _name(item: YamlValue) -> str:
    name = item.string(_NAME_EXPECTED)
    if not _NAME.fullmatch(name):
        item.fail(f"found {name!r}, expected {_NAME_EXPECTED}, the first a letter or a digit")
    return name


def _parse_int(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,18}", text, re.ASCII):
        raise UnitError(f"found {text!r}, expected a whole number")
    return int(text)
