"""Implements `zbroker cluster init`, which writes the files for all machines of a new cluster into one folder.

It contacts no machine. `zbroker cluster deploy` installs the folder over ssh. For users without ssh or systemd, this
module also writes `by-hand.txt`, with the shell commands that do the same.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import click

from zbroker.base.system import WINDOWS
from zbroker.base.text import command_line, quote_word, set_variable
from zbroker.base.units import Address, format_size
from zbroker.cli.help import epilog
from zbroker.cli.parsing import LocalPath, ParsedText, WholeNumber
from zbroker.cli.terminal import print_line

BY_HAND = "by-hand.txt"
_MQTT_STEPS = (
    "",
    "# Open the MQTT port of each node.yaml to the devices and the other machines. Unless you restore a backup, run:",
    "zbroker mqtt init",
)


def _parse_node(text: str) -> tuple[str, Address]:
    from zbroker.node.config.cluster_folders import parse_node

    return parse_node(text)


@click.command(
    epilog=epilog(
        "zbroker cluster init plant --node a=10.0.0.1 --node b=10.0.0.2 --node c=10.0.0.3",
        "zbroker cluster init plant --node a=10.0.0.1 --processes 4",
    )
)
@click.argument("folder", metavar="DIR", type=LocalPath(file_okay=False))
@click.option(
    "--node",
    "nodes",
    metavar="NAME=HOST[:PORT]",
    type=ParsedText(_parse_node),
    multiple=True,
    required=True,
    help="A node, and the address at which other nodes reach it; the port is 5550 by default. Repeat it for each "
    "machine.",
)
@click.option(
    "--processes",
    metavar="N",
    type=WholeNumber(1),
    default=1,
    help="Run N nodes on each machine, to use more cores. They are named NAME-1 to NAME-N, with base ports 10 apart.",
)
@click.option("--name", help="The cluster's display name.  [default: the name of DIR]")
@click.option(
    "--key",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Use this cluster.key instead of a new key, so that key files work again after a restore.",
)
@click.option("--mqtt", is_flag=True, help="Give each node an MQTT server, on port 1883.")
def init(
    folder: Path, nodes: tuple[tuple[str, Address], ...], processes: int, name: str | None, key: Path | None, mqtt: bool
) -> None:
    """Write a folder for each node of a new cluster.

    DIR/NAME gets node.yaml, cluster.key and a systemd unit. DIR/shared has cluster.yaml and the other files of all
    nodes, and DIR/resources.yaml the topics, queues and users. Nothing is overwritten. Continue with `zbroker cluster
    deploy DIR`, or with the steps in DIR/by-hand.txt.

    The unit runs as the user zbroker, and expects the folder at /var/lib/zbroker/NAME. It first looks for the zbroker
    command at the path that the command has now, and then in /opt/zbroker/.venv/bin, /usr/local/bin and /usr/bin.
    """
    from zbroker.node.config.cluster_folders import expand_processes, name_after, write_folders
    from zbroker.shared.security.keys import read_cluster_key

    all_nodes = expand_processes(nodes, processes)
    if name is None:
        name = name_after(folder)
    write_folders(folder, name, all_nodes, read_cluster_key(key) if key else None, spread=processes > 1, mqtt=mqtt)
    steps = folder / BY_HAND
    lines = [*_instructions(folder, all_nodes), *(_MQTT_STEPS if mqtt else ())]
    steps.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    if WINDOWS:
        print_line(f"# Wrote {folder}. Follow {steps}, or install the nodes with `zbroker cluster deploy` in WSL.")
        return
    print_line(f"# Wrote {folder}. This command installs the nodes over ssh; without ssh or systemd, follow {steps}.")
    print_line(command_line("cluster deploy", folder))


def _instructions(folder: Path, nodes: Sequence[tuple[str, Address]]) -> Iterator[str]:
    from zbroker.node.config.cluster_folders import RESOURCES, by_machine, program_folders
    from zbroker.node.config.paths import SHARED

    machines = by_machine(nodes)
    shared = (folder / SHARED).absolute()
    yield "# Here: copy each node's folder to its machine, and the shared files into that folder."
    for machine in machines:
        host = machine[0][1].host
        target = f"[{host}]:" if ":" in host else f"{host}:"
        folders = " ".join(quote_word(str((folder / name).absolute())) for name, _ in machine)
        yield f"scp -rp {folders} {quote_word(target)}"
        for name, _ in machine:
            yield f"scp -rp {quote_word(str(shared))} {quote_word(f'{target}{name}/')}"
    yield ""
    yield "# The units run as the user zbroker, who needs the command zbroker in one of these folders:"
    yield f"# {', '.join(program_folders())}"
    for machine in machines:
        yield ""
        yield from _machine_instructions(machine)
    yield ""
    yield "# Here again. Keep a copy of this key apart from the machines: a restore needs it."
    yield set_variable("ZBROKER_KEY", str(shared / "cluster.key"))
    yield "zbroker cluster status --wait"
    yield f"# If {RESOURCES} lists topics, queues or users: {command_line('apply', (folder / RESOURCES).absolute())}"


def _machine_instructions(nodes: Sequence[tuple[str, Address]]) -> Iterator[str]:
    """Yields the commands that start the nodes of one machine."""
    from zbroker.node.config import Limits
    from zbroker.node.config.addresses import PORTS_PER_NODE
    from zbroker.node.config.cluster_folders import unit_name
    from zbroker.node.config.paths import HOME, SHARED

    names = [name for name, _ in nodes]
    ports = ", ".join(f"{port} to {port + PORTS_PER_NODE - 1}" for _, (_, port) in nodes)
    yield f"# On {nodes[0][1].host}, with the TCP ports {ports} open:"
    if len(nodes) > 1:
        memory = format_size(len(nodes) * Limits().memory)
        yield f"# (its {len(nodes)} nodes may take {memory} for requests and replies; see `limits` in each node.yaml)"
    for name in names:
        yield f"cp -rp {name}/{SHARED}/. {name}/ && rm -r {name}/{SHARED}"
    yield "id zbroker || sudo useradd --system zbroker"
    yield f"sudo cp {' '.join(f'{name}/{unit_name(name)}' for name in names)} /etc/systemd/system/"
    yield f"sudo mkdir -p {HOME} && sudo mv {' '.join(names)} {HOME}/"
    yield f"sudo systemctl enable --now {' '.join(map(unit_name, names))}"
    for name in names:
        yield f"# or, without systemd: zbroker run {name}/node.yaml"
