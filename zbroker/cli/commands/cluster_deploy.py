"""Implements the options of `zbroker cluster deploy`, and its dialogue with the user.

The work is done by `zbroker.operations.deploy`, which prints and asks only through a `DeployTerminal`. A deployment
that fails may have changed some machines and not others. So every failure or interruption also prints its *aftermath*,
which says how far it has got.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from zbroker.base.log_limits import LogLimiter
from zbroker.base.system import WINDOWS
from zbroker.base.text import escape_text
from zbroker.cli.errors import error_sentence
from zbroker.cli.help import epilog
from zbroker.cli.parsing import SECONDS, check_exclusive
from zbroker.cli.terminal import can_ask, print_error, print_line, print_stderr, signals_as_interrupts, stop_client_log
from zbroker.errors import ZBrokerError


@click.command(
    epilog=epilog(
        "zbroker cluster deploy plant",
        "zbroker cluster deploy plant --dry-run",
        "zbroker cluster deploy plant --rollback",
    )
)
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
@click.option("--dry-run", is_flag=True, help="Print the plan, and change nothing.")
@click.option("--node", "nodes", metavar="NAME", multiple=True, help="Deploy only to this node's machine. Repeatable.")
@click.option(
    "--package",
    metavar="SOURCE",
    type=click.Path(path_type=Path),
    help="A clone, a wheel, or a folder of wheels for machines without internet.  [default: FOLDER/wheels if it "
    "exists, or else the zbroker that runs this command]",
)
@click.option("--rollback", is_flag=True, help="Return to the previous files and packages.")
@click.option("--yes", is_flag=True, help="Accept the risks that the command would ask about.")
@click.option(
    "--ssh-config",
    metavar="FILE",
    type=click.Path(path_type=Path, dir_okay=False),
    help="The configuration for ssh.  [default: FOLDER/ssh_config if it exists, or else your own]",
)
@click.option(
    "--wait",
    metavar="SECONDS",
    type=SECONDS,
    default="120",
    show_default=True,
    help="How long to wait until a machine's nodes are in sync and its services run.",
)
def deploy(yes: bool, **options: Any) -> None:
    """Make the machines match a folder, over ssh.

    FOLDER comes from `zbroker cluster init`. Each node gets FOLDER/NAME and FOLDER/shared. The command installs, edits
    and upgrades a cluster. It checks all machines before it changes any, and restarts only what has changed. If it
    fails or is interrupted, run it again.

    It applies FOLDER/resources.yaml before it starts the services, and sends a test message to each new notification
    URL.

    The machines need systemd, Python 3.11 with venv, and a login as root or with sudo.
    """
    check_exclusive(rollback=options["rollback"], package=options["package"])
    if WINDOWS:
        raise click.ClickException("this command needs Linux or macOS; on Windows, run it in WSL")
    from zbroker.operations.deploy.model import DeployError
    from zbroker.operations.deploy.run import Deployment, Options

    stop_client_log()  # lost connections are expected while nodes restart
    deployment = Deployment(Options(**options), DeployTerminal(yes=yes))
    try:
        with signals_as_interrupts():
            deployment.run()
    except (DeployError, ZBrokerError, OSError, click.ClickException) as error:
        cause = error_sentence(error) if isinstance(error, ZBrokerError | OSError) else str(error)
        _print_lines(f"zbroker: error: {cause}\n{deployment.aftermath()}")
        raise SystemExit(1) from None
    except BaseException:
        _print_lines(deployment.aftermath())
        raise


def _print_lines(text: str) -> None:
    for line in text.splitlines():
        print_stderr(escape_text(line))


class DeployTerminal:
    """See `zbroker.operations.deploy.model.Terminal`."""

    def __init__(self, *, yes: bool) -> None:
        self._yes = yes
        self._warnings = LogLimiter()

    def say(self, text: str) -> None:
        for line in text.splitlines():
            print_line(line)

    def warn(self, text: str) -> None:
        if self._warnings.admits(text):
            print_error(text, "warning")

    def confirm(self, risks: Sequence[str]) -> None:
        _print_lines("\n".join(risks))
        if self._yes:
            return
        if not can_ask():
            raise click.ClickException("this needs your consent; run the command in a terminal, or add --yes")
        if not click.confirm("Continue?", err=True):
            raise click.ClickException("you chose not to continue")

    def ask_password(self, machine: str) -> str:
        if not can_ask():
            raise click.ClickException(f"sudo needs a password on {machine}; use a terminal, or log in as root")
        return str(click.prompt(f"Password for sudo on {machine}", hide_input=True, err=True))
