"""What a node cannot do on a system where it is only for development, which is Windows."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zbroker.base.system import node_support
from zbroker.errors import ConfigError
from zbroker.shared.placement.machines import LOCALHOST, plain_host

if TYPE_CHECKING:
    from zbroker.node.config import Config

ELSEWHERE = "on Linux, for example in WSL or Docker"


def check_feature(feature: str, remedy: str) -> None:
    """Raises `ConfigError` if this system's node is only for development, and so lacks a feature."""
    if not node_support.HAS_PRODUCTION_NODE:
        raise ConfigError(
            f"a node on Windows is only for development, and has no {feature}; {remedy}, or run the node {ELSEWHERE}"
        )


def check_config(config: Config) -> None:
    """Raises `ConfigError` if a node's file asks for something that a node on this system lacks."""
    if node_support.HAS_PRODUCTION_NODE:
        return
    hosts = [host for node in config.cluster.nodes for host in (node.address.host, node.listen) if host]
    hosts += [address.host for address in (config.http, config.plain) if address]
    for host in hosts:
        if plain_host(host) != LOCALHOST:
            check_feature("address that other machines can reach", f"write 127.0.0.1 in place of {host}")
    if config.kafka is not None:
        check_feature("Kafka gateway", "remove `kafka:` from its file")
    if config.mqtt is not None:
        check_feature("MQTT server", "remove `mqtt:` from its file")
    if config.services:
        check_feature("services", "remove `services:` from its file and start these programs yourself")
