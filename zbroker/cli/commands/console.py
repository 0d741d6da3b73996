"""`zbroker console`: serves live web pages of a cluster.

The console has two modes. A private console listens on loopback and acts with the user's own key, so only a browser
with the printed one-time link may use it. A *shared* console is served over HTTPS, and its visitors sign in with their
own key files.
"""

from __future__ import annotations

import contextlib
import os
import threading
from pathlib import Path

import click

from zbroker.base.listening import is_loopback
from zbroker.base.system.terminal import has_desktop
from zbroker.base.units import Address, parse_address
from zbroker.cli.help import epilog
from zbroker.cli.http_options import (
    FILE,
    ServerCommand,
    check_tls_options,
    check_web_extra,
    hosts_option,
    tls_key_option,
)
from zbroker.cli.parsing import ParsedText, client_options
from zbroker.cli.terminal import log_to_stderr, print_info


def _check_options(ctx: click.Context) -> None:
    """Ends the command if its options do not fit together."""
    options = ctx.params
    listen = options["listen"]
    check_tls_options(options["tls_cert"], options["tls_key"])
    if not (options["tls_cert"] or options["behind_proxy"] or is_loopback(listen.host)):
        raise click.UsageError(
            f"other machines can reach {listen}, so it needs HTTPS: add --tls-cert or --behind-proxy"
        )
    check_web_extra("the console")


@click.command(
    cls=ServerCommand,
    check=_check_options,
    epilog=epilog(
        "zbroker console",
        "zbroker console --servers node2:5550 --read-only",
        "zbroker console --listen 0.0.0.0:5540 --tls-cert cert.pem --tls-key key.pem",
        "zbroker console --behind-proxy --host console.example.org",
    ),
)
@click.option(
    "--listen", metavar="HOST:PORT", type=ParsedText(parse_address), default="127.0.0.1:5540", show_default=True,
    help="Where to serve the pages. Any address but loopback needs --tls-cert or --behind-proxy.",
)  # fmt: skip
@click.option("--read-only", is_flag=True, help="Refuse every change, whatever the key allows.")
@click.option("--no-browser", is_flag=True, help="Only print the link.")
@click.option("--tls-cert", type=FILE, help="Share the console by HTTPS, with this certificate (PEM).")
@tls_key_option
@click.option("--behind-proxy", is_flag=True, help="Share the console through a proxy that serves HTTPS.")
@hosts_option
@client_options
def console(
    listen: Address, read_only: bool, no_browser: bool, tls_cert: str | None, tls_key: str | None, behind_proxy: bool,
    hosts: tuple[str, ...], servers: str, timeout: float,
) -> None:  # fmt: skip
    """Show the cluster live in a browser.

    The pages show nodes and fail-overs, topics and their records, groups and stream apps. The command prints a link
    that works once, opens it, and runs until Ctrl-C. The pages act with your key.

    A shared console (--tls-cert or --behind-proxy) never uses your key. Visitors sign in with their own key files.
    """
    shared = bool(tls_cert or behind_proxy)
    _check_options(click.get_current_context())

    from zbroker.base.http_hosts import host_name
    from zbroker.operations.console.app import ConsoleSettings
    from zbroker.operations.console.server import serve
    from zbroker.shared.security.keys import find_key

    def on_link(link: str, is_first: bool) -> None:
        print_info(
            "the console is serving until Ctrl-C, at:" if is_first else "the link was used; for another browser:"
        )
        with contextlib.suppress(Exception):  # nobody may read standard output any more
            click.echo(link)
        if is_first and not (shared or no_browser):
            _open_browser(link, cleanup)
        elif not is_first:
            cleanup.close()

    log_to_stderr()
    key = None if shared else find_key(None)
    settings = ConsoleSettings(servers, timeout, key, shared, read_only, tuple(map(host_name, hosts)))
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as cleanup:
        serve(settings, listen, (tls_cert, tls_key), on_link)


def _open_browser(link: str, cleanup: contextlib.ExitStack) -> None:
    """Opens the link through a private file, since every account can read a browser's command line."""
    import html
    import tempfile
    import webbrowser

    if not has_desktop():  # Python would start a text browser in this terminal
        return
    try:
        # Browsers from Snap may read neither /tmp nor hidden folders, but the rest of the home folder.
        descriptor, name = tempfile.mkstemp(".html", "zbroker-console-", os.path.expanduser("~"))
        cleanup.callback(Path(name).unlink, missing_ok=True)
        with open(descriptor, "w", encoding="utf-8") as page:
            page.write(f'<!doctype html><meta http-equiv="refresh" content="0;url={html.escape(link)}">')
    except OSError as error:
        print_info(f"open the link yourself, since no file for the browser can be written: {error}")
        return
    threading.Thread(target=webbrowser.open, args=(Path(name).as_uri(),), daemon=True).start()
