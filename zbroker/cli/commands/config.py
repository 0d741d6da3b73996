"""`zbroker config`: writes a node's configuration, and checks it together with the data folder that it names."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from zbroker.base.text import command_line
from zbroker.base.units import format_size
from zbroker.cli.errors import CommandGroup
from zbroker.cli.formatting import format_count
from zbroker.cli.help import epilog
from zbroker.cli.parsing import LocalPath
from zbroker.cli.terminal import print_error, print_info, print_line
from zbroker.errors import ConfigError, DataFolderError
from zbroker.shared.placement.machines import better_voters

if TYPE_CHECKING:
    from zbroker.node.config import ClusterConfig, Config
    from zbroker.shared.mqtt.settings import MqttSettings

TOPICS_MAX = 10
"""Topics that `config check` names. The others are only counted."""


@click.group(cls=CommandGroup, epilog=epilog("zbroker config check configs/node1.yaml"))
def config() -> None:
    """Write and check a node's configuration."""


@config.command(epilog=epilog("zbroker config check configs/node1.yaml"))
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "--app",
    "apps",
    metavar="SERVICE",
    multiple=True,
    help="Also import this service's stream app, and check it against its state in the running cluster. Repeatable.",
)
@click.option("--only-services", is_flag=True, hidden=True)
def check(file: Path, apps: tuple[str, ...], only_services: bool) -> None:
    """Check a node's configuration and its data folder.

    Nothing is started. An error names the file, the line and the column. If the command reports a new data folder
    although the node has records, `data:` points to the wrong folder.

    The services that this node may run are checked too. For bridge, web, console and notify, the check covers how the
    options fit together. It also covers a bridge's --config file, the extras that bridge, web and console require, the
    files and folders of web and console, whether a node on this machine has their port, and the form of notify's URLs.
    For app run, work and table lock, it checks that the .py file or the program exists. For other commands, it checks
    each option separately. It warns if other users can write to a YAML file, an env_file or a script.
    """
    from zbroker.base.tls import server_context
    from zbroker.node import development
    from zbroker.node.config import load
    from zbroker.node.listeners import bind_address, ephemeral_ports
    from zbroker.shared.kafka.settings import check_installed, tls_context

    found = load(file)
    development.check_config(found)
    service_warnings = []
    if found.services or apps:
        from zbroker.cli.config_files.service_check import check_app_state, check_services

        service_warnings = check_services(found)
        for name in apps:
            check_app_state(found, name)
    if only_services:
        return
    bind_address.key_for(found, bind_address.choose(found.this_node))
    if found.kafka is not None:
        check_installed()
        tls_context(found.kafka)
    if found.mqtt is not None:
        server_context(found.mqtt.tls_cert, found.mqtt.tls_key)
    cluster = found.cluster
    print_line(
        f"{file}: ok: node {found.node} at {found.this_node.address}, one of "
        f"{format_count(len(cluster.nodes), 'node')} of cluster {cluster.name}, data in {found.data}"
    )
    print_line(_describe_data_folder(found.data, found.node))
    if sharing := _describe_machine(found):
        print_line(sharing)
    if found.mqtt is not None:
        print_line(_describe_mqtt(found.mqtt))
    if here := [service.name for service in found.services if found.node in service.nodes]:
        print_line(f"services that {found.node} may run: {', '.join(here)}")
    for warning in service_warnings:
        print_error(warning, "warning")
    for doubt in filter(None, (found.warning, ephemeral_ports.warning(found.ports), _voters_warning(cluster))):
        print_error(doubt, "warning")


def _describe_mqtt(server: MqttSettings) -> str:
    """Returns where an MQTT server listens, and which topics must exist for it."""
    from zbroker.shared.mqtt.routes import STATE_TOPIC, routed_topics

    topics = ", ".join([*routed_topics(server.routes), STATE_TOPIC])
    return f"the MQTT server listens on {' and '.join(map(str, server.addresses))}, and needs the topics {topics}"


def _describe_machine(found: Config) -> str:
    """Returns which nodes share this node's machine, and their memory; empty if the node is alone there."""
    machines = found.cluster.machines
    nodes = [node for node, machine in machines.items() if machine == machines[found.node]]
    if len(nodes) == 1:
        return ""
    return (
        f"{', '.join(nodes)} count as one machine. Each has its own memory limit: with this file's, they may take "
        f"{format_size(len(nodes) * found.limits.memory)} for requests and replies"
    )


def _voters_warning(cluster: ClusterConfig) -> str:
    """Returns advice if the file's voters share machines without need; otherwise nothing."""
    better = better_voters(cluster.machines, cluster.voters)
    if not better:
        return ""
    return (
        f"some of the voters share a machine; with `voters: [{', '.join(better)}]`, the cluster could lose more "
        "machines. If it runs already, `zbroker cluster status` says how to change its voters"
    )


def _describe_data_folder(folder: Path, node: str) -> str:
    """What is in a data folder.

    Raises:
        DataFolderError: it belongs to another node, or cannot be read.
    """
    from zbroker.node.disk import data_folder_info
    from zbroker.node.disk.log_folders import read_topic_names
    from zbroker.shared.topics import is_internal

    try:
        if data_folder_info.is_of_first_release(folder, data_folder_info.read_identity(folder, node)):
            return (
                f"the data folder {folder} is of the first release: `zbroker run` migrates it. Stop all nodes first, "
                "and see that the disk has room for a second copy"
            )
        cluster = data_folder_info.cluster_id(folder)
        if not cluster:
            return (
                f"the data folder {folder} is new: there are no records in it. If {node} has records already, `data:` "
                "must name the folder that they are in"
            )
        names = read_topic_names(folder, with_deleted=False)  # a topic without records has no folder
        topics = sorted(names.get(topic_id, topic_id) for topic_id in {*names, *data_folder_info.topic_ids(folder)})
    except OSError as error:
        raise DataFolderError(
            f"the data folder {folder} cannot be read: {error.strerror}; run this as the user of the node"
        ) from None
    topics = [name for name in topics if not is_internal(name)]
    shown = ", ".join(topics[:TOPICS_MAX]) + (", …" if len(topics) > TOPICS_MAX else "")
    return (
        f"the data folder {folder} is that of {node} in cluster {cluster}, and has "
        f"{format_count(len(topics), 'topic')}{': ' if topics else ''}{shown}"
    )


@config.command(epilog=epilog("zbroker config init", "zbroker config init conf/node1.yaml --force"))
@click.argument("path", type=LocalPath(), default="node1.yaml")
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
def init(path: Path, force: bool) -> None:
    """Write a configuration file with comments.

    PATH is the new file, or a folder for node1.yaml. It defaults to ./node1.yaml.
    """
    from zbroker.node.config import template

    if path.is_dir():
        path = path / "node1.yaml"
    try:
        with path.open("w" if force else "x", encoding="utf-8") as file:
            file.write(template())
    except FileExistsError:
        raise ConfigError(f"{path} exists; choose another name, or use --force to overwrite it") from None
    print_info(f"wrote {path}; start the node with `{command_line('run', path)}`")
