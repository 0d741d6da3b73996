"""Implements `zbroker plain`, which serves the plain port: text requests over ZeroMQ, for programs without the client.

The command has two modes:

- A user runs it on a device whose ZeroMQ library lacks CURVE encryption. Programs connect without a key, and all act as
  the user of `--key`. So it listens only on a loopback address.
- A node whose file has `plain:` starts it as a child process, with the hidden option `--for-node`. That port may face
  the network. If the cluster has keys, it speaks CURVE, and each caller acts with its own rights. The process ends when
  the node is gone.

The value of `--for-node` is the descriptor of a listening socket that the node has opened and passed on. On a system
that cannot pass sockets, it is `NO_SOCKET`, and the command binds `--listen` itself.
"""

from __future__ import annotations

import ipaddress
import socket

import click

from zbroker.base.plain_address import NO_SOCKET, PLAIN_PORT, PLAIN_SETTING, open_plain_port
from zbroker.base.units import Address, UnitError, parse_servers
from zbroker.cli.commands.node import LogFormat, exit_with_node, log_options
from zbroker.cli.help import epilog
from zbroker.cli.parsing import ParsedText, client_options


def _parse_listen(text: str) -> Address:
    from zbroker.node.config.addresses import http_address

    listen = http_address(text)
    if not ipaddress.ip_address(listen.host).is_loopback:
        raise UnitError(
            f"found {listen}, expected a loopback address, because this port asks for no key; "
            "for other machines, write `plain: HOST:PORT` in a node's file"
        )
    return listen


@click.command(epilog=epilog("zbroker plain --key robot7.key"))
@click.option(
    "--listen", metavar="HOST:PORT", type=ParsedText(_parse_listen), default=f"127.0.0.1:{PLAIN_PORT}",
    show_default=True, help="The loopback address and the port to listen on.",
)  # fmt: skip
@click.option("--for-node", type=int, hidden=True)
@client_options
@log_options
def plain(
    listen: Address, for_node: int | None, servers: str, timeout: float, log_format: LogFormat, log_level: str
) -> None:
    """Serve the plain port on this machine, until Ctrl-C.

    This is for ZeroMQ libraries without CURVE. Every program on this machine can connect without a key, and acts as the
    user of --key. Other clients use the nodes' own plain ports.
    """
    if for_node is not None:
        exit_with_node()
    from zbroker.gateways.plain.server import run_port
    from zbroker.node.monitoring import event_log, stderr_writer
    from zbroker.shared.security.keys import find_key

    key = find_key(None)
    if for_node in (None, NO_SOCKET):
        listener = open_plain_port(listen, "--listen" if for_node is None else PLAIN_SETTING)
    else:
        listener = socket.socket(fileno=for_node)
    with listener:
        stderr_writer.replace_stderr()
        event_log.configure(log_format, log_level)
        run_port(listener, parse_servers(servers), key, timeout, for_node=for_node is not None)
