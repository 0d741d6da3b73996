"""Provides the options and checks that the servers with logins share: `zbroker console`, `web` and `sql`."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable
from typing import Any

import click

from zbroker.base.extras import missing_extra
from zbroker.base.units import parse_host
from zbroker.cli.parsing import ParsedText

WEB_PORT = 5580
"""The default port of `zbroker web`.

The fourth node of `zbroker dev` has the same port. Neither default can change, since released versions have both.
"""
FILE = click.Path(dir_okay=False)

tls_key_option = click.option("--tls-key", type=FILE, help="The certificate's private key, if it is in another file.")
open_option = click.option(
    "--open",
    "is_open",
    is_flag=True,
    help="Allow access without a login, even though other machines can reach the server.",
)
hosts_option = click.option(
    "--host",
    "hosts",
    metavar="NAME",
    multiple=True,
    type=ParsedText(parse_host),
    help="A name by which browsers reach the server, besides this machine's own. May be repeated.",
)


class ServerCommand(click.Command):
    """A server's command. `check` refuses wrong options without opening a port, for `zbroker config check`."""

    def __init__(self, name: str | None, *, check: Callable[[click.Context], object], **options: Any) -> None:
        super().__init__(name, **options)
        self.check = check


def check_open(access: str, *, is_local: bool, is_open: bool) -> None:
    """Refuses a server without keys that other machines can reach, unless `--open` allows them such access."""
    if not (is_local or is_open):
        raise click.UsageError(
            f"other machines can reach this server, and without keys they can {access} every topic; add --open if that "
            "is wanted, or pass --key if the cluster has keys"
        )


def check_tls_options(tls_cert: str | None, tls_key: str | None) -> None:
    """Refuses a private key without a certificate."""
    if tls_key and not tls_cert:
        raise click.UsageError("--tls-key needs --tls-cert")


def check_web_extra(who: str) -> None:
    """Ends the command if the extra `web` is not installed."""
    if not all(map(importlib.util.find_spec, ("starlette", "uvicorn"))):
        raise click.ClickException(missing_extra(who, "web"))
