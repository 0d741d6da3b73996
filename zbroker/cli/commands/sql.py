"""`zbroker sql`: answers queries over PostgreSQL's protocol.

This module builds the server's settings, and refuses unsafe ones. If other machines can reach the port, it needs
`--open` in a cluster without keys. In a cluster with keys it needs TLS, since clients send passwords. `zbroker config
check` runs the same checks for a service, without serving anything.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from zbroker.base.listening import is_loopback
from zbroker.base.units import Address, parse_address, parse_size
from zbroker.cli.help import epilog
from zbroker.cli.http_options import FILE, ServerCommand, check_open, check_tls_options, open_option, tls_key_option
from zbroker.cli.parsing import ParsedText, client_options
from zbroker.cli.terminal import log_to_stderr, print_info
from zbroker.data.archive.locations import check_location
from zbroker.formats.zones import parse_zone

if TYPE_CHECKING:
    from zbroker.gateways.sql.server import SqlSettings


def _read_zone(text: str) -> str:
    parse_zone(text)
    return text


def _read_settings(ctx: click.Context) -> SqlSettings:
    """Returns the settings of a command line, if its options fit together. Nothing is served."""
    from zbroker.data.queries.query import check_extra
    from zbroker.gateways.sql.server import SqlSettings
    from zbroker.shared.security.keys import find_key

    options = ctx.params
    listen = options["listen"]
    check_tls_options(options["tls_cert"], options["tls_key"])
    check_extra("zbroker sql")
    key = find_key(None)
    is_local = is_loopback(listen.host)
    if key is None:
        check_open("read", is_local=is_local, is_open=options["is_open"])
    elif not (is_local or options["tls_cert"]):
        raise click.UsageError(f"other machines can reach {listen}, and their passwords need TLS: add --tls-cert")
    return SqlSettings(
        listen=listen,
        servers=options["servers"],
        timeout=options["timeout"],
        key=key,
        tls_cert=options["tls_cert"] or "",
        tls_key=options["tls_key"] or "",
        archive=options["archive"] or "",
        memory=options["memory"],
        time_zone=options["time_zone"],
    )


@click.command(
    cls=ServerCommand,
    check=_read_settings,
    epilog=epilog(
        "zbroker sql",
        "zbroker sql --listen 0.0.0.0:5532 --open --archive /mnt/nas/plant",
        "zbroker sql --listen 0.0.0.0:5532 --tls-cert cert.pem --tls-key key.pem",
    ),
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    type=ParsedText(parse_address),
    default="127.0.0.1:5532",
    show_default=True,
    help="Where to serve. Any address but loopback needs --tls-cert, or --open if the cluster has no keys.",
)
@open_option
@click.option("--tls-cert", type=FILE, help="Offer TLS, with this certificate (PEM).")
@tls_key_option
@click.option(
    "--archive",
    metavar="FOLDER",
    type=ParsedText(lambda text: text and check_location(text)),
    envvar="ZBROKER_ARCHIVE",
    show_envvar=True,
    help="Also read the files that a bridge to parquet: has written to this folder or S3 URL.",
)
@click.option(
    "--memory",
    metavar="SIZE",
    type=ParsedText(parse_size),
    default="160MiB",
    show_default=True,
    help="Use temporary files above this much memory, for each user.",
)
@click.option(
    "--time-zone",
    metavar="ZONE",
    type=ParsedText(_read_zone),
    default="local",
    show_default=True,
    help="Read and show times in this zone, such as Europe/Berlin, unless a client sets TimeZone.",
)
@client_options
def sql(listen: Address, **_others: Any) -> None:
    """Answer SQL from Grafana and psql, until Ctrl-C.

    The port speaks PostgreSQL's protocol, and takes the SQL of `zbroker query`. Each topic is a table, and no statement
    changes anything. If the cluster has keys, the user name and the password are `user` and `secret` of a key file. No
    query acts with your own key.

    The server listens immediately, and waits if the cluster is not running yet. The exit status is 0 after SIGTERM, and
    1 if the cluster rejects the server's key.
    """
    settings = _read_settings(click.get_current_context())

    from zbroker.gateways.sql.server import serve

    log_to_stderr()
    serve(settings, lambda: print_info(f"serving SQL on {listen} until Ctrl-C"))
