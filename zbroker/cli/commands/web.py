"""`zbroker web`: serves topics and tables over HTTP.

This module decides from the options who may do what, and refuses unsafe combinations. Without keys, a server that other
machines can reach needs `--open`. With keys, requests carry passwords, which are accepted only on loopback or over
HTTPS. `--anonymous` names the user for requests without a password. `zbroker config check` runs the same checks for a
service, without serving anything.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from zbroker.base.listening import is_loopback
from zbroker.base.origins import parse_origin
from zbroker.base.units import Address, parse_address
from zbroker.cli.help import epilog
from zbroker.cli.http_options import (
    FILE,
    WEB_PORT,
    ServerCommand,
    check_open,
    check_tls_options,
    check_web_extra,
    hosts_option,
    open_option,
    tls_key_option,
)
from zbroker.cli.parsing import ParsedText, client_options
from zbroker.cli.terminal import log_to_stderr, print_info

if TYPE_CHECKING:
    from zbroker.gateways.web.app import WebSettings


def _read_settings(ctx: click.Context) -> WebSettings:
    """Returns the settings of a command line, if its options fit together. Nothing is served."""
    options = ctx.params
    listen = options["listen"]
    static = options["static"]
    servers = options["servers"]
    behind_proxy = options["behind_proxy"]
    check_tls_options(options["tls_cert"], options["tls_key"])
    if static is not None and not static.is_dir():
        raise click.UsageError(f"--static: there is no folder {static}")
    check_web_extra("zbroker web")

    from zbroker.base.http_hosts import host_name
    from zbroker.gateways.web.app import WebSettings
    from zbroker.gateways.web.users import administrator_refused
    from zbroker.shared.security.keys import find_key

    key = find_key(None)
    anonymous_key = find_key(options["anonymous"] or "")
    if anonymous_key is not None:
        if anonymous_key.is_cluster_key:
            raise administrator_refused(anonymous_key)
        if key is None and ctx.get_parameter_source("servers") is ParameterSource.DEFAULT:
            servers = anonymous_key.servers or servers
    is_local = is_loopback(listen.host)
    is_encrypted = bool(options["tls_cert"]) or behind_proxy
    if key is None and anonymous_key is None:
        check_open("read and write", is_local=is_local and not behind_proxy, is_open=options["is_open"])
    elif not (is_local or is_encrypted or anonymous_key):
        raise click.UsageError(
            f"other machines can reach {listen}, and their passwords need HTTPS: add --tls-cert or --behind-proxy, or "
            "serve them without passwords with --anonymous"
        )
    return WebSettings(
        listen=listen,
        servers=servers,
        timeout=options["timeout"],
        key=key,
        anonymous=anonymous_key,
        scheme="https" if is_encrypted else "http",
        takes_passwords=is_local or is_encrypted,
        hosts=tuple(map(host_name, options["hosts"])),
        origins=options["origins"],
        static=static,
        ignored_parameters=options["ignored_parameters"],
    )


@click.command(
    cls=ServerCommand,
    check=_read_settings,
    epilog=epilog(
        "zbroker web",
        "zbroker web --listen 0.0.0.0:5580 --open --static examples/wall",
        "zbroker web --listen 0.0.0.0:5580 --anonymous wall.key --static pages",
        "zbroker web --listen 0.0.0.0:5580 --tls-cert cert.pem --tls-key key.pem",
    ),
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    type=ParsedText(parse_address),
    default=f"127.0.0.1:{WEB_PORT}",
    show_default=True,
    help="Where to serve. Any address but loopback needs --tls-cert, --behind-proxy, --anonymous or --open.",
)
@click.option(
    "--static",
    metavar="FOLDER",
    type=click.Path(file_okay=False, path_type=Path),
    help="Serve this folder's files too, to everybody.",
)
@click.option("--anonymous", type=FILE, help="Serve requests without credentials as the user of this key file.")
@open_option
@click.option("--tls-cert", type=FILE, help="Serve HTTPS, with this certificate (PEM).")
@tls_key_option
@click.option("--behind-proxy", is_flag=True, help="Clients come through a proxy that serves HTTPS.")
@click.option(
    "--allow-origin",
    "origins",
    metavar="ORIGIN",
    multiple=True,
    type=ParsedText(parse_origin),
    help="Allow requests from web pages of this origin (CORS), such as http://lab1:8000. May be repeated.",
)
@click.option(
    "--ignore-parameter",
    "ignored_parameters",
    metavar="NAME",
    multiple=True,
    help="Ignore this query parameter in writes, for a webhook that adds it. May be repeated.",
)
@hosts_option
@client_options
def web(listen: Address, tls_cert: str | None, tls_key: str | None, **_others: Any) -> None:
    """Serve records over HTTP, until Ctrl-C.

    Scripts and devices POST records to /topics/NAME, and web pages follow /events?topic=NAME. /openapi.json describes
    all routes. If the cluster has keys, requests log in with HTTP Basic: the user name and the password are `user` and
    `secret` of their key file. No request acts with your own key.

    The server listens immediately, and waits if the cluster is not running yet. The exit status is 0 after SIGTERM, and
    1 if the cluster rejects the server's key.
    """
    settings = _read_settings(click.get_current_context())

    from zbroker.gateways.web.server import serve

    url = f"{'https' if tls_cert else 'http'}://{listen}/"
    log_to_stderr()
    with contextlib.suppress(KeyboardInterrupt):
        serve(settings, (tls_cert, tls_key), lambda: print_info(f"serving {url} until Ctrl-C"))
