"""Reads and checks a node's `mqtt:` and the cluster's `mqtt_routes:`.

`mqtt:` has the addresses, the TLS files and the anonymous logins of the node's MQTT server. A *route* says which topic
stores the messages that match an MQTT filter, as in `plant/#: readings`. Only one node's server is active, and the
others pass their clients on to it. So `reach_warning` checks that they can reach this one.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations
from pathlib import Path

from msgspec.structs import replace

from zbroker.base.origins import parse_origin
from zbroker.base.units import Address
from zbroker.node.config import paths, yaml
from zbroker.node.config.yaml import YamlValue
from zbroker.shared.mqtt.routes import Route, route_problem
from zbroker.shared.mqtt.settings import MQTT_PORT, MQTT_TLS_PORT, MqttSettings
from zbroker.shared.placement.machines import LOCALHOST, plain_host
from zbroker.shared.security.rights import name_problem

_KEYS = (
    "listen", "tls_listen", "tls_cert", "tls_key", "tls_rsa_key_exchange", "anonymous", "anonymous_logins",
    "websocket_origins",
)  # fmt: skip
_ADVICE = {
    "routes": "write 'mqtt_routes' beside the cluster's name, since all nodes need the same routes",
    "mqtt_routes": "write it beside the cluster's name, since all nodes need the same routes",
    "port": f"write the address and the port together, such as 'listen: 0.0.0.0:{MQTT_PORT}'",
    "allow_anonymous": "write 'anonymous: USER', which gives clients without a name the rights of that user",
    "password_file": "run `zbroker user password --import FILE`",
    **dict.fromkeys(
        ("websocket", "websockets", "protocol"),
        "write 'websocket_origins: [http://HOST]' with the origins of your pages; 'listen' takes a list of addresses",
    ),
}
"""For keys that people expect under `mqtt:`."""
_FLAGS = ("true", "false", "yes", "no", "on", "off")


def read_routes(item: YamlValue) -> tuple[Route, ...]:
    """Returns the routes of `mqtt_routes:`, in the file's order."""
    expected = "lines such as 'plant/#: readings'"
    if item.is_nothing:
        item.fail(f"found nothing, expected {expected}; the filter '#' needs quotes, or it begins a comment")
    routes: list[Route] = []
    for topic_filter, (key, value) in item.entries(expected).items():
        route = Route(topic_filter, value.text("the name of a topic"))
        if problem := route_problem(route, routes):
            key.fail(problem)
        routes.append(route)
    return tuple(routes)


def routes_in_file(file: Path) -> tuple[Route, ...]:
    """Returns the routes in a cluster's file, and looks at no other key."""
    entry = yaml.read(file).entries("a mapping with `services:`").get("mqtt_routes")
    return () if entry is None else read_routes(entry[1])


def read_server(
    item: YamlValue, given: MqttSettings, read_address: Callable[[YamlValue, str], Address], *, is_open: bool
) -> MqttSettings:
    """Returns the settings of `mqtt:`, which is a mapping, or the value of `listen` alone.

    Args:
        given: the settings that follow from the rest of the node's file.
        read_address: reads an address whose port the node does not use otherwise, given an example.
        is_open: whether the cluster has `open: true`.
    """
    fields = _fields(item)
    settings = given
    if "listen" in fields:
        addresses = _addresses(fields["listen"], MQTT_PORT, read_address, given.servers)
        settings = replace(settings, listen=addresses[0], further_listen=addresses[1:])
    if "tls_listen" in fields:
        addresses = _addresses(fields["tls_listen"], MQTT_TLS_PORT, read_address, given.servers)
        settings = replace(settings, tls_listen=addresses[0], further_tls_listen=addresses[1:])
    files = {name: _pem_file(fields[name]) for name in ("tls_cert", "tls_key") if name in fields}
    settings = replace(settings, **files)
    if "anonymous" in fields:
        settings = replace(settings, anonymous=_anonymous(fields["anonymous"], has_keys=bool(given.key)))
    if "anonymous_logins" in fields:
        settings = replace(settings, anonymous_logins=_logins(fields["anonymous_logins"]))
    if "tls_rsa_key_exchange" in fields:
        settings = replace(settings, tls_rsa_key_exchange=fields["tls_rsa_key_exchange"].flag())
    if "websocket_origins" in fields:
        settings = replace(settings, websocket_origins=_origins(fields["websocket_origins"]))
    if problem := _problem(settings, is_open=is_open):
        item.fail(problem)
    return settings


def _fields(item: YamlValue) -> Mapping[str, YamlValue]:
    if not item.is_mapping:
        if (item.literal_text() or "").lower() in _FLAGS:
            item.fail(f"found {item.describe()}, expected HOST:PORT, such as 0.0.0.0:{MQTT_PORT}, or no 'mqtt' at all")
        return {"listen": item}
    for name, (key, _) in item.entries("the MQTT server").items():
        if name in _ADVICE:
            key.fail(f"unknown key {name!r}; {_ADVICE[name]}")
    return item.fields(_KEYS, expected="the MQTT server")


def _addresses(
    item: YamlValue, usual_port: int, read_address: Callable[[YamlValue, str], Address], servers: Sequence[Address]
) -> tuple[Address, ...]:
    """Returns one address, or those of a list. The addresses that other nodes can reach come first."""
    example = f"0.0.0.0:{usual_port}"
    values = item.elements("a list of addresses") if item.is_list else [item]
    addresses = [read_address(value, example) for value in values]
    if not addresses:
        item.fail(f"found an empty list, expected an address, such as {example}")
    for one, other in combinations(addresses, 2):
        if _covers(one, other) or _covers(other, one):
            item.fail(f"found {one} and {other}, which overlap; remove one of them")
    return tuple(sorted(addresses, key=lambda address: not _is_reached(address.host, servers)))


def _covers(one: Address, other: Address) -> bool:
    """Returns whether listening on one address includes the other."""
    return one.port == other.port and (one.host == other.host or _is_wildcard_for(one.host, other.host))


def _is_wildcard_for(listen: str, host: str) -> bool:
    return listen == "::" or (listen == "0.0.0.0" and ":" not in host)


def _pem_file(item: YamlValue) -> str:
    return str(paths.absolute_file(item, "the path of a PEM file"))


def _anonymous(item: YamlValue, *, has_keys: bool) -> str:
    expected = "the user whose rights clients without a name get"
    name = item.text(expected)
    if not has_keys:
        item.fail("a cluster without keys has no users, and lets everybody in; remove 'anonymous'")
    if name.lower() in _FLAGS:
        item.fail(f"found {name!r}, expected {expected}, such as guest; without 'anonymous', they are refused")
    if problem := name_problem(name):
        item.fail(problem)
    return name


def _logins(item: YamlValue) -> tuple[str, ...]:
    return tuple(name.text("a user name") for name in item.elements("a list of user names, such as [DVES_USER]"))


def _origins(item: YamlValue) -> tuple[str, ...]:
    origins = item.elements("a list of the origins of your pages, such as [http://hmi.example], or [] for no pages")
    return tuple(origin.parsed(parse_origin, "an origin, such as http://hmi.example") for origin in origins)


def _problem(settings: MqttSettings, *, is_open: bool) -> str:
    """Returns why a server must not start with these settings; empty if it may."""
    if not settings.addresses:
        return "the key 'listen' is missing in the MQTT server"
    if settings.tls_listen and not settings.tls_cert:
        return "found 'tls_listen' without 'tls_cert', expected the certificate too"
    if (settings.tls_cert or settings.tls_key) and not settings.tls_listen:
        return f"found a file for TLS, but no port for it; add 'tls_listen: 0.0.0.0:{MQTT_TLS_PORT}'"
    if settings.tls_rsa_key_exchange and not settings.tls_listen:
        return "found 'tls_rsa_key_exchange' without TLS; add 'tls_listen' and 'tls_cert', or remove it"
    if settings.anonymous_logins and not settings.key:
        return "a cluster without keys lets every login in; remove 'anonymous_logins'"
    if settings.anonymous_logins and not settings.anonymous:
        return "found 'anonymous_logins', but no user whose rights they get; add a line such as 'anonymous: guest'"
    if {one.port for one in settings.plain_addresses} & {one.port for one in settings.tls_addresses}:
        return "found one port for 'listen' and 'tls_listen', expected two; for TLS alone, remove 'listen'"
    exposed = [address for address in settings.addresses if not ipaddress.ip_address(address.host).is_loopback]
    if exposed and not (settings.key or is_open):
        return (
            f"the MQTT server on {exposed[0]} can be reached by others, and there is no key; give the cluster keys, "
            "or write 'open: true' beside the cluster's name to let everybody in"
        )
    return ""


def reach_warning(settings: MqttSettings) -> str:
    """Returns a warning if the other nodes cannot pass their MQTT clients on to this node; else an empty text.

    They connect to the host of the node's own address. A host name is not looked up.
    """
    own, *others = (plain_host(address.host) for address in settings.servers)
    for address in (settings.listen, settings.tls_listen):
        if others and address is not None and not _is_reached(address.host, settings.servers):
            return (
                f"the MQTT server listens only on {address}, but other nodes pass their MQTT clients on to "
                f"{settings.servers[0].host}; listen on {'[::]' if ':' in own else '0.0.0.0'}:{address.port}"
            )
    return ""


def _is_reached(listen: str, servers: Sequence[Address]) -> bool:
    own, *others = (plain_host(address.host) for address in servers)
    if _is_wildcard_for(listen, own):
        return True
    try:
        ipaddress.ip_address(own)
    except ValueError:
        return plain_host(listen) != LOCALHOST or all(other == own for other in others)
    return plain_host(listen) == own
