"""What the commands that serve HTTP share: `console` and `web`."""

from __future__ import annotations

import importlib.util
import ipaddress
from collections.abc import Callable
from typing import Any

import click

from zbroker.base.extras import missing_extra
from zbroker.base.units import parse_host
from zbroker.cli.parsing import ParsedText

WEB_PORT = 5580
"""The default of `zbroker web`. The fourth node of `zbroker dev` has it too, and both defaults are released."""
FILE = click.Path(dir_okay=False)

tls_key_option = click.option("--tls-key", type=FILE, help="The certificate's private key, if it is in another file.")
hosts_option = click.option(
    "--host",
    "hosts",
    metavar="NAME",
    multiple=True,
    type=ParsedText(parse_host),
    help="A name by which browsers reach the server, besides this machine's own. May be repeated.",
)


class ServerCommand(click.Command):
    """A command that serves HTTP. `check` refuses wrong options without opening a port, for `zbroker config check`."""

    def __init__(self, name: str | None, *, check: Callable[[click.Context], object], **options: Any) -> None:
        super().__init__(name, **options)
        self.check = check


def check_tls_options(tls_cert: str | None, tls_key: str | None) -> None:
    """Refuses a private key without a certificate."""
    if tls_key and not tls_cert:
        raise click.UsageError("--tls-key needs --tls-cert")


def check_web_extra(who: str) -> None:
    """Ends the command if the extra `web` is not installed."""
    if not all(map(importlib.util.find_spec, ("starlette", "uvicorn"))):
        raise click.ClickException(missing_extra(who, "web"))


def is_loopback(host: str) -> bool:
    """Returns whether only this machine can reach an address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
