"""Implements `zbroker key`, which creates the key pair that all nodes share, and replaces it without an outage.

============ ====================== ===================================================
command      pairs in the file      nodes, after a rolling restart
============ ====================== ===================================================
`new`        A                      are A
`rotate`     A, next B              are A, accept B, and announce B to clients
`promote`    B, previous A          are B, and accept A
`retire`     B                      are B
============ ====================== ===================================================

Nodes are restarted one by one, so nodes with the old file and with the new file must accept each other. A rotation
therefore has three steps, with a rolling restart after each. In the table, A is the old pair and B the new one: after
`rotate`, the nodes still identify themselves with A, but accept B too. The commands only edit the file, whose content
shows which step is next. `refresh` puts the announced public keys into users' key files.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from zbroker.cli.errors import CommandGroup
from zbroker.cli.help import epilog
from zbroker.cli.parsing import LocalPath, with_admin
from zbroker.cli.terminal import print_info

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin
    from zbroker.shared.security.keys import KeyFile

_RESTART = "run `zbroker cluster deploy`, or copy it to every node and restart them one by one"
_file_argument = click.argument("file", type=LocalPath(), default="cluster.key")


@click.group(cls=CommandGroup, epilog=epilog("zbroker key new"))
def key() -> None:
    """Create and rotate the cluster's key."""


@key.command(epilog=epilog("zbroker key new", "zbroker key new configs/lan/cluster.key"))
@_file_argument
def new(file: Path) -> None:
    """Create the key that all nodes of a cluster share.

    FILE defaults to ./cluster.key. Anyone who has this file is an administrator of the cluster.
    """
    from zbroker.shared.security.keys import cluster_key

    cluster_key(file).write()
    print_info(f"wrote {file}; copy it to every node, beside the cluster's file with `key: {file.name}`")


def _read_for(step: str, file: Path) -> KeyFile:
    from zbroker.shared.security.keys import read_cluster_key

    found = read_cluster_key(file)
    due = "promote" if found.next else "retire" if found.previous else "rotate"
    if step != due:
        raise click.ClickException(f"the next step for {file} is `zbroker key {due}`")
    return found


@key.command(epilog=epilog("zbroker key rotate cluster.key"))
@_file_argument
def rotate(file: Path) -> None:
    """Step 1 of a rotation: add the next key."""
    from zbroker.shared.security.keys import KeyPair, cluster_key

    found = _read_for("rotate", file)
    cluster_key(file, found.pair, found.servers, next=KeyPair()).write(replace=True)
    print_info(
        f"{file} has the next key; {_RESTART}, run `zbroker key refresh` for users' files, then `zbroker key promote`"
    )


@key.command(epilog=epilog("zbroker key promote cluster.key"))
@_file_argument
def promote(file: Path) -> None:
    """Step 2 of a rotation: use the next key."""
    from zbroker.shared.security.keys import cluster_key

    found = _read_for("promote", file)
    cluster_key(file, found.next, found.servers, previous=found.pair).write(replace=True)
    print_info(f"{file} uses the new key; {_RESTART}, then run `zbroker key retire`")


@key.command(epilog=epilog("zbroker key retire cluster.key"))
@_file_argument
def retire(file: Path) -> None:
    """Step 3 of a rotation: remove the old key."""
    from zbroker.shared.security.keys import cluster_key

    found = _read_for("retire", file)
    cluster_key(file, found.pair, found.servers).write(replace=True)
    print_info(f"{file} no longer has the old key; {_RESTART}, then run `zbroker key refresh` for users' files again")


@key.command(epilog=epilog("zbroker key refresh robot7.key --key robot7.key"))
@click.argument("files", metavar="FILE...", nargs=-1, required=True, type=click.Path(path_type=Path))
@with_admin
def refresh(admin: Admin, files: tuple[Path, ...]) -> None:
    """Update the cluster's public keys and addresses in users' key files."""
    from zbroker.shared.security.keys import read_key

    for file in files:
        admin.refresh_key(file)
        print_info(f"{file} trusts these keys of the cluster: {' '.join(key[:8] for key in read_key(file).cluster)}")
