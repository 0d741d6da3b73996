"""Implements `zbroker kafka`, which runs the gateway for Kafka's clients.

A user may run it alone, with its settings as options. A node whose file has `kafka:` starts it as a child process, with
the hidden option `--for-node`. That option has the descriptor of a listening socket which the node has opened, and the
gateway's settings as JSON. Such a child ends when its node is gone.
"""

from __future__ import annotations

import os
from typing import Any

import click

from zbroker.base.system import node_support
from zbroker.base.units import Address, parse_address, parse_servers
from zbroker.cli.commands.node import LogFormat, exit_with_node, log_options
from zbroker.cli.help import epilog
from zbroker.cli.parsing import ParsedText, WholeNumber, client_options
from zbroker.errors import ConfigError


def _parse_listen(text: str) -> Address:
    from zbroker.node.config.addresses import http_address

    return http_address(text)


@click.command(
    epilog=epilog(
        "zbroker kafka --auto-create 4",
        "zbroker kafka --listen 0.0.0.0:9092 --advertised lab1:9092 --open",
        "zbroker kafka --listen 0.0.0.0:9093 --tls-cert kafka.pem --tls-key tls.key",
    )
)
@click.option(
    "--listen", metavar="HOST:PORT", type=ParsedText(_parse_listen), default="127.0.0.1:9092", show_default=True,
    help="The numeric address and the port to listen on for Kafka clients.",
)  # fmt: skip
@click.option(
    "--advertised", metavar="HOST:PORT", type=ParsedText(parse_address),
    help="The address to advertise to clients, if it differs from --listen. In a node's file, the default is "
    "the listening address, with 0.0.0.0 or :: replaced by the node's host.",
)  # fmt: skip
@click.option(
    "--auto-create", metavar="PARTITIONS", type=WholeNumber(0, 4096), default=0,
    help="Create the topics that clients use, with this many partitions.",
)  # fmt: skip
@click.option(
    "--fetch-compression", type=click.Choice(["none", "lz4", "zstd"]), default="none", show_default=True,
    help="The compression of records that are sent to consumers. It saves bandwidth and costs CPU time. Python's "
    "clients require an additional library for each codec.",
)  # fmt: skip
@click.option("--tls-cert", metavar="FILE", default="", help="The certificate, in PEM. The port then accepts only TLS.")
@click.option("--tls-key", metavar="FILE", default="", help="The certificate's private key, if it is in another file.")
@click.option(
    "--open", is_flag=True, help="Allow access without a login, even though other machines can reach the gateway."
)
@click.option("--http", metavar="HOST:PORT", type=ParsedText(_parse_listen), help="Serve /metrics for Prometheus here.")
@click.option("--for-node", type=(int, str), hidden=True)
@client_options
@log_options
def kafka(
    for_node: tuple[int, str] | None, servers: str, timeout: float, log_format: LogFormat, log_level: str, **given: Any
) -> None:
    """Serve Kafka clients and tools, until Ctrl-C.

    Clients see a single Kafka broker with all of the cluster's topics. For fail-over, write `kafka: HOST:PORT` in each
    node's file instead. If the cluster has keys, clients log in with SASL/PLAIN: the user name and the password are
    `user` and `secret` of their key file.
    """
    if not node_support.HAS_PRODUCTION_NODE:
        raise click.ClickException("`zbroker kafka` needs Linux or macOS; on Windows, run it in WSL or Docker")
    http = given.pop("http")
    if for_node:
        exit_with_node()
    import socket

    import msgspec

    from zbroker.node.monitoring import event_log, stderr_writer
    from zbroker.shared.kafka import settings as kafka_settings

    kafka_settings.check_installed()
    if for_node:
        settings = msgspec.json.decode(for_node[1], type=kafka_settings.GatewaySettings)
    else:
        given["advertised"] = kafka_settings.default_advertised(
            given["advertised"] or given["listen"], socket.gethostname()
        )
        key = os.environ.get("ZBROKER_KEY", "")
        settings = kafka_settings.GatewaySettings(servers=parse_servers(servers), key=key, **given)
    if problem := settings.problem():
        raise ConfigError(problem)
    from zbroker.gateways.kafka.server import run_gateway

    with socket.socket(fileno=for_node[0]) if for_node else kafka_settings.open_listener(settings.listen) as listener:
        stderr_writer.replace_stderr()
        event_log.configure(log_format, log_level)
        run_gateway(settings, listener, timeout, http)
