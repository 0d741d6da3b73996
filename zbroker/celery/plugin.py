"""The entry point that makes the program `celery` import this package, so that `celery -b zbroker://…` needs no app.

Kombu has no entry points for transports. Celery has them for commands, so this is a command, which the help leaves out.
"""

from __future__ import annotations

import click

from zbroker.version import __version__


@click.command("zbroker", hidden=True)
def command() -> None:
    """Prints the version of the transport for zbroker."""
    click.echo(__version__)
