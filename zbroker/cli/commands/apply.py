"""`zbroker apply`: makes a cluster's topics, queues and users match a file.

The command compares the file with the cluster, shows the changes, and asks before those that lose records or users. The
work is done by an `Application`, which here means one applying of a file. If the file is the `resources.yaml` of the
folder from which this cluster was deployed, the command goes through that folder's `Provision`, as `zbroker cluster
deploy` does. So both commands treat the users' key files alike.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from zbroker.cli.commands.cluster_deploy import DeployTerminal
from zbroker.cli.help import epilog
from zbroker.cli.parsing import client_options
from zbroker.cli.terminal import log_to_stderr, print_info

if TYPE_CHECKING:
    from zbroker.client.admin.batch_client import BatchClient
    from zbroker.operations.deploy.provision import Provision


@click.command(epilog=epilog("zbroker apply resources.yaml --dry-run", "zbroker apply resources.yaml"))
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--dry-run", is_flag=True, help="Only show the difference.")
@click.option("--yes", is_flag=True, help="Accept changes that delete records or remove users.")
@client_options
def apply(file: Path, dry_run: bool, yes: bool, servers: str, timeout: float) -> None:
    """Make topics, queues and users match a file.

    FILE is YAML with the sections `topics`, `queues` and `users`; `zbroker cluster init` writes one with examples. The
    command shows the difference first. It never deletes a topic or a queue, and asks before a change that deletes
    records or removes a user. A section or a setting that the file leaves out stays as it is.

    New users get a key file in the folder keys beside FILE.
    """
    from zbroker.base.units import Address
    from zbroker.client.admin.batch_client import BatchClient
    from zbroker.operations.deploy.resources.apply import Application, read_present
    from zbroker.operations.deploy.resources.file import read_resources
    from zbroker.operations.deploy.resources.key_files import KeyFiles

    wanted = read_resources(file)
    terminal = DeployTerminal(yes=yes)
    log_to_stderr()
    with BatchClient(servers, timeout) as client:
        present = read_present(client, wanted)
        if provision := _provision_of_folder(file, client, terminal):
            application = provision.application(wanted, present, client)
        else:
            cluster = client.metadata()
            addresses = ",".join(str(Address(node.host, node.port)) for node in cluster.nodes)
            files = KeyFiles(file.parent, {}, cluster.cluster_keys, addresses)
            application = Application(wanted, present, files, client, is_first=False)
        if wanted.users and present.users is None:
            terminal.warn(f"the users in {file} are not applied, since the cluster has no keys")
        changes = application.changes
        terminal.say("\n".join(changes.lines + changes.risks if dry_run else changes.lines))
        if not changes.lines:
            print_info(f"the cluster matches {file}")
        if dry_run:
            return
        if changes.risks:
            terminal.confirm(changes.risks)
        application.run(client, print_info)
        if provision:
            provision.remember(present)


def _provision_of_folder(file: Path, client: BatchClient, terminal: DeployTerminal) -> Provision | None:
    """Returns the provision of the folder that this cluster is deployed from, if the file is that folder's."""
    from zbroker.node.config.cluster_folders import RESOURCES
    from zbroker.node.config.paths import SHARED
    from zbroker.operations.deploy.folder import Folder
    from zbroker.operations.deploy.model import Contents, DeployError
    from zbroker.operations.deploy.provision import Provision

    if file.name != RESOURCES or not (file.parent / SHARED / "cluster.yaml").exists():
        return None
    contents = Contents()
    try:
        folder = Folder(file.parent, contents)
        if not any(node.name in folder.nodes for node in client.metadata().nodes):
            return None
        return Provision(folder, contents, terminal)
    except DeployError as error:
        raise click.ClickException(str(error)) from None
