"""Reads what each machine has installed, and pairs it with what its node is to get, as the input of `plan`.

A *release* is a node's files, its systemd unit and its virtual environment. A deployment takes the wanted releases from
the folder. A rollback takes them from the *record* that each machine keeps of its node's current and previous release.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from zbroker.node.config.cluster_folders import unit_name
from zbroker.node.config.paths import HOME
from zbroker.operations.deploy import systemd_unit
from zbroker.operations.deploy.folder import Folder
from zbroker.operations.deploy.model import Contents, DeployError, Environment, Files, Record, Release
from zbroker.operations.deploy.outline import outline_if_valid, read_outline, without_services
from zbroker.operations.deploy.package import Package, code_digest
from zbroker.operations.deploy.plan import Node
from zbroker.operations.deploy.ssh import Session


class Installation(msgspec.Struct):
    """What a machine has of one node."""

    record: Record = Record()
    files: Files = {}
    unit: str = ""
    environment: str = ""
    is_running: bool = False
    machine: str = ""
    is_enabled: bool = True
    is_broken: bool = False


def look(session: Session, node: str, folder: Folder, contents: Contents) -> Installation:
    """Returns a node's installation. What was installed by hand counts as its current release."""
    found = msgspec.convert(session.call("look", node, list(folder.files[node])), Installation)
    found.machine = session.label
    if found.unit:
        _check_unit(found.unit, node, f"on {session.label}")
    if found.record == Record() and found.unit and found.environment and "node.yaml" in found.files:
        environment = Environment(found.environment, "0", "unknown")
        if not found.is_broken:
            installed = session.call("describe", found.environment)
            environment = Environment(found.environment, installed["version"], code_digest(installed["files"]))
        found.record = Record(current=Release(found.files, found.unit, environment))
    for holder in (found, found.record.current, found.record.previous):
        if holder:
            session.download(node, holder.files, contents)
    return found


def folder_releases(
    folder: Folder,
    package: Package,
    found: Mapping[str, Installation],
    contents: Contents,
    service_extras: frozenset[str] = frozenset(),
) -> dict[str, Release]:
    """Returns the releases that a folder describes. Each node that may run a service also gets `service_extras`."""
    outlines = {node: read_outline(node, files, contents) for node, files in folder.files.items()}
    left_out = {
        name
        for outline in outlines.values()
        for name, service in outline.services.items()
        if service.key and service.trusted is None and not service.key.startswith("/")
    }
    if deployed := [each.record.current for each in found.values() if each.record.current]:
        # Once the cluster exists, any other missing key is a mistake, which the check reports.
        left_out &= set.intersection(*(set(release.left_out) for release in deployed))
    releases = {}
    for node, installation in found.items():
        _check_unit(folder.units[node], node, f"in {folder.path / node}")
        _check_own_settings(folder, node, installation)
        files = without_services(folder.files[node], left_out, contents)
        current = installation.record.current
        extras = outlines[node].extras | (service_extras if outlines[node].services else frozenset())
        environment = package.environment(extras, files, contents, current.environment if current else None)
        unit = systemd_unit.adapt(folder.units[node], environment.path)
        releases[node] = Release(files, unit, environment, tuple(sorted(left_out)))
    return releases


def previous_releases(found: Mapping[str, Installation]) -> dict[str, Release]:
    """Returns the releases from before the last deployment. A node that it did not change keeps its release."""
    records = {node: each.record for node, each in found.items()}
    serial = max(record.serial for record in records.values())
    previous = {
        node: record.previous for node, record in records.items() if record.previous and record.serial == serial
    }
    if not previous:
        raise DeployError("the machines have no previous deployment; edit the folder and deploy it instead")
    return {node: record.current for node, record in records.items() if record.current} | previous


def pair(name: str, found: Installation, release: Release, contents: Contents) -> Node:
    """Returns the facts about a node that the plan needs."""
    managed = {*release.files, *found.record.written}
    return Node(
        name=name,
        machine=found.machine,
        is_running=found.is_running,
        is_enabled=found.is_enabled,
        is_broken=found.is_broken,
        record=found.record,
        files={path: file for path, file in found.files.items() if path in managed},
        unit=found.unit,
        recorded=outline_if_valid(name, found.record.current.files, contents) if found.record.current else None,
        found=outline_if_valid(name, found.files, contents),
        release=release,
        wanted=read_outline(name, release.files, contents),
    )


def _check_own_settings(folder: Folder, node: str, found: Installation) -> None:
    """Refuses to replace a node's settings with the defaults that stand in for a missing file."""
    file = folder.path / node / "node.yaml"
    if not file.exists() and found.files.get(file.name) not in (None, folder.files[node][file.name]):
        raise DeployError(f"{file} is missing; restore it, or copy it from {HOME}/{node} on {found.machine}")


def _check_unit(unit: str, node: str, place: str) -> None:
    if not systemd_unit.runs_node(unit, node):
        raise DeployError(
            f"{unit_name(node)} {place} must run {HOME}/{node}/node.yaml as the user zbroker; correct the unit, and "
            "move the node's folder there if it is elsewhere"
        )
