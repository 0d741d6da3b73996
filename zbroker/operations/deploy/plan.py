"""Decides what `zbroker cluster deploy` does to each node, what it asks first, and what it refuses. Pure.

A *release* is the files, the systemd unit and the virtual environment of one node. An *outline* is the meaning of its
files (`outline`). For each node, the wanted release is compared both with what the machine's *record* says was deployed
and with the files that are there now, since the running processes may have read either.

- A node restarts only for what it reads at its start (`_restart_reason`), or with another node of its machine.
  Otherwise it reloads, and only the changed services restart.
- The nodes are *switched* to their releases in *rounds*, one machine at a time, so that the cluster stays available.
  All nodes that are down form the first round.
- A changed app is first stopped on all deployed nodes, so that two versions of it do not process records together (for
  the others, see `omission_risks`). An app that is scheduled on a single node is exempt.
- What would lose a manual edit, a secret, a service or a node becomes a question. What would break the cluster is
  refused, such as another data folder, a downgrade other than by a rollback, or a key that skips a step of its
  rotation.

A switch is *unconfirmed* until the node has been seen to work, and the next deployment repeats it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence

import msgspec

from zbroker.base.text import format_count
from zbroker.node.config.cluster_folders import unit_name
from zbroker.node.config.paths import HOME
from zbroker.operations.deploy.differences import show_difference
from zbroker.operations.deploy.model import Contents, DeployError, Files, Record, Release, differing
from zbroker.operations.deploy.outline import Outline
from zbroker.operations.deploy.systemd_unit import environment_files, own_lines
from zbroker.shared.security.keys import KeyFile

_SECRET = re.compile(r"(^|/)keys/|\.(key|env)$")
"""The files that the folder's `.gitignore` keeps out of git."""


class Node(msgspec.Struct, frozen=True, kw_only=True):
    """What a node has, and what it is to get."""

    name: str
    machine: str
    is_running: bool
    is_enabled: bool
    """Whether the node starts when its machine boots."""
    is_broken: bool
    """Whether its present environment cannot import zbroker, as after an upgrade of the system's Python."""
    record: Record
    files: Files
    """The files that are on the machine now. Like `unit`, they may differ from the record."""
    unit: str
    recorded: Outline | None
    """The outline of the record's current release; None if there is no valid configuration."""
    found: Outline | None
    """The same for `files`."""
    release: Release
    wanted: Outline

    @property
    def outlines(self) -> list[Outline]:
        """The configurations that the node may be running with."""
        return [outline for outline in (self.recorded, self.found) if outline]

    @property
    def changed_files(self) -> set[str]:
        """The files of which the node's processes may have read another version."""
        recorded = self.record.current.files if self.record.current else {}
        return differing(self.files, self.release.files) | differing(recorded, self.release.files)

    @property
    def has_moved(self) -> bool:
        """Whether the node gets another address."""
        return any(old.address != self.wanted.address for old in self.outlines)

    @property
    def changes_environment(self) -> bool:
        """Whether the node gets another environment, or its first."""
        return self.record.current is None or self.record.current.environment != self.release.environment


class Step(msgspec.Struct, frozen=True):
    """The change of one node."""

    node: Node
    restart: str
    """The reason to start or restart the node; empty if a reload is enough."""
    services: tuple[str, ...]
    """The services that are new or have changed."""


class Plan(msgspec.Struct, frozen=True):
    """A deployment."""

    rounds: Sequence[Sequence[Step]]
    """The steps of a round are made together, and watched before the next round begins."""
    stopped_apps: tuple[str, ...]
    questions: Sequence[str]
    new_urls: Mapping[str, Sequence[str]] = {}
    """The notification URLs that no node has yet, by the node that tests them."""

    @property
    def steps(self) -> list[Step]:
        """The steps of all rounds."""
        return [step for steps in self.rounds for step in steps]


def make_plan(
    nodes: Sequence[Node], contents: Contents, *, is_rollback: bool = False, live: Collection[str] | None = None
) -> Plan:
    """Returns the plan that gives the nodes their releases. Raises `DeployError` if that would do harm.

    Args:
        live: the nodes that the controller counts as up; None if there is no controller.
    """
    for node in nodes:
        _check_identity(node)
        _check_keys(node, nodes, is_rollback=is_rollback)
        if not is_rollback:
            _check_upgrade(node)
    apps = {app for node in nodes for app in _outdated_apps(node) if not _is_single_job(app, nodes)}
    restarting = {node.machine for node in nodes if node.is_running and _restart_reason(node)}
    running = [node for node in nodes if node.is_running]
    serving = {node.machine for node in running if (not node.has_moved if live is None else node.name in live)}
    rounds: dict[str, list[Step]] = {}

    def is_up(node: Node) -> bool:
        return node.is_running and node.machine in serving

    # Nodes that are down or in doubt come first, so that the cluster is at its strongest when others restart.
    for node in sorted(nodes, key=lambda node: (is_up(node), not node.is_broken, node.record.unconfirmed is None)):
        restart = _restart_reason(node)
        if not restart and node.machine in restarting:
            restart = "a machine's nodes restart together"
        services = _changed_services(node, apps)
        if restart or services or node.changed_files or node.record.unconfirmed is not None or not node.is_enabled:
            # Nodes that are down start together, because they may need each other for a majority.
            rounds.setdefault(node.machine if is_up(node) else "", []).append(Step(node, restart, services))
    questions = [question for node in nodes for question in _questions(node, contents)]
    if not is_rollback:
        questions += _removals(nodes)
    new_urls = {} if is_rollback else _new_urls(nodes)
    return Plan(list(rounds.values()), tuple(sorted(apps)), questions, new_urls)


def _new_urls(nodes: Sequence[Node]) -> dict[str, list[str]]:
    seen = {url for node in nodes for old in node.outlines for each in old.services.values() for url in each.urls}
    new = {}
    for node in nodes:
        if urls := {url for service in node.wanted.services.values() for url in service.urls} - seen:
            new[node.name] = sorted(urls)
            seen |= urls
    return new


def choose_serial(records: Sequence[Record], source: str) -> int:
    """Returns a deployment's number. A run that completes or repairs a deployment is rolled back together with it."""
    serial = max(record.serial for record in records)
    latest = [record for record in records if record.serial == serial]
    continues = any(record.source == source or not record.is_finished for record in latest)
    return serial if continues else serial + 1


def needs_restart_request(node: Node, name: str) -> bool:
    """Returns whether a changed service may keep its old process through a reload."""
    new = node.wanted.services[name]
    processes = [old.services[name].process for old in node.outlines if name in old.services]
    return new.process in processes and not new.is_scheduled


def changes_key(node: Node) -> bool:
    """Returns whether a node gets another cluster key."""
    return any(_public_keys(old.key) != _public_keys(node.wanted.key) for old in node.outlines)


def omission_risks(plan: Plan, omitted: Mapping[str, Outline | None]) -> Iterator[str]:
    """Yields what goes wrong when a node that the deployment omits starts again.

    The outlines are from the folder, which may be broken or no longer list a worker. So the machines' files count too.
    """
    deployed = [each for step in plan.steps for old in step.node.outlines for each in old.services.items()]
    for name, outline in omitted.items():
        services = {app for app, service in deployed if name in service.nodes}
        services.update(outline.services if outline else ())
        for app in sorted(services.intersection(plan.stopped_apps)):
            yield (
                f"{name} keeps its version of the app {app}. When {name} starts, that version may process records "
                f"beside the other workers, until you deploy to {name}."
            )


def describe(plan: Plan) -> Iterator[str]:
    """Yields the plan's lines for the user."""
    for app in plan.stopped_apps:
        yield f"app {app}: stop all workers first"
    for step in plan.steps:
        node = step.node
        yield f"{node.name}:"
        for path in sorted(differing(node.files, node.release.files)):
            verb = "add" if path not in node.files else "replace" if path in node.release.files else "remove"
            yield f"  {verb} {path}"
        new = node.release.environment
        if node.changes_environment and node.record.previous and node.record.previous.environment == new:
            yield f"  return to zbroker {new.version} ({new.code[:8]}) in {new.path}"
        elif node.changes_environment:
            yield f"  install zbroker {new.version} ({new.code[:8]}), extras: {', '.join(new.extras) or 'none'}"
        elif node.is_broken:
            yield "  install the packages again: they do not work with the machine's Python"
        if urls := plan.new_urls.get(node.name):
            yield f"  send a test message to {format_count(len(urls), 'new notification URL')}"
        if node.unit and not node.is_enabled:
            yield "  enable the unit: the node would not start after a reboot"
        if step.restart:
            yield f"  {'restart' if node.is_running else 'start'} the node: {step.restart}"
        else:
            yield "  reload the node"
        known = {name for old in node.outlines for name in old.services}
        for name in sorted(known - set(node.wanted.services)):
            yield f"  stop the service {name}"
        for name in step.services:
            verb = "schedule" if node.wanted.services[name].is_scheduled else "restart" if name in known else "start"
            yield f"  {verb} the service {name}"


def _restart_reason(node: Node) -> str:
    current = node.record.current
    if not node.is_running:
        return "it is not running"
    if current is None or node.changes_environment:
        return "its packages change"
    if node.is_broken:
        return "its packages are installed again"
    if node.has_moved:
        return "its address changes"
    if changes_key(node):
        return "its key changes"
    if {old.settings for old in node.outlines} != {node.wanted.settings}:
        return "its settings change"
    if not _follows_certificates(node) and not node.changed_files.isdisjoint(node.wanted.tls_files):
        return "its certificate changes"
    if {node.unit, current.unit} != {node.release.unit}:
        return "its unit changes"
    if any(f"{HOME}/{node.name}/{path}" in environment_files(node.release.unit) for path in node.changed_files):
        return "a file of its unit changes"
    return ""


def _is_edited(node: Node, name: str, old: Outline) -> bool:
    before, after = old.services.get(name), node.wanted.services.get(name)
    if before is None or after is None or before.process != after.process:
        return True
    followed = after.tls_files if _follows_certificates(node) else frozenset()
    return not node.changed_files.isdisjoint((before.inputs | after.inputs) - followed)


def _follows_certificates(node: Node) -> bool:
    """Returns whether the servers of a node's version take a renewed certificate without a restart."""
    return _version(node.release.environment.version) > [0, 10, 0]


def _changed_services(node: Node, stopped_apps: set[str]) -> tuple[str, ...]:
    due = {*stopped_apps, *node.record.stopped_apps, *(node.record.unconfirmed or ())}
    return tuple(
        name
        for name, service in node.wanted.services.items()
        if name in due
        or service.key in node.changed_files
        or (service.is_app and node.changes_environment)
        or not node.outlines
        or any(_is_edited(node, name, old) for old in node.outlines)
    )


def _outdated_apps(node: Node) -> Iterator[str]:
    for old in node.outlines:
        for name, service in old.services.items():
            if service.is_app and (node.changes_environment or _is_edited(node, name, old)):
                yield name


def _is_single_job(name: str, nodes: Sequence[Node]) -> bool:
    """Returns whether a service is and stays scheduled on one node, so that two versions never run together.

    Such an app need not be stopped, which would make its node forget a failed, interrupted or due run.
    """
    outlines = [outline for node in nodes for outline in (node.wanted, *node.outlines)]
    entries = [outline.services[name] for outline in outlines if name in outline.services]
    hosts = {host for entry in entries for host in entry.nodes}
    is_kept = any(name in node.wanted.services for node in nodes)
    return is_kept and len(hosts) == 1 and all(entry.is_scheduled for entry in entries)


def _check_identity(node: Node) -> None:
    data = node.wanted.data
    for outline in (node.wanted, *node.outlines):
        if outline.node != node.name:
            raise DeployError(
                f"{node.name}/node.yaml names the node {outline.node}, but a node has its folder's name and cannot be "
                f"renamed; write `node: {node.name}`"
            )
    old = node.found or node.recorded
    if old and old.data != data:
        raise DeployError(
            f"{node.name} has its data in {old.data}, and would start without it in {data}; restore `data:` in "
            "node.yaml. To move the data, first stop the node, move the folder and edit node.yaml on the machine"
        )
    if old is None and "node.yaml" in node.files and not node.record.serial:
        raise DeployError(
            f"the files on {node.machine} are not valid, so the place of {node.name}'s data is unknown; run `zbroker "
            "config check` there, and correct them"
        )
    for path in node.release.files:
        if f"{path}/".startswith(f"{data}/"):
            raise DeployError(f"{path} would be written into the data folder of {node.name}; move it elsewhere")


def _check_upgrade(node: Node) -> None:
    if node.record.current is None:
        return
    old, new = node.record.current.environment, node.release.environment
    if old.code == new.code or (node.is_broken and not old.requirements):  # nothing is known of that version
        return
    if _version(new.version) < _version(old.version):
        raise downgrade_error(node.name, f"version {old.version}", f"version {new.version}")
    for name, service in node.wanted.services.items():
        edited = sorted(service.program & node.changed_files)
        if service.is_app and edited and any(name in outline.services for outline in node.outlines):
            raise DeployError(
                f"{node.name} would get an edit of the app {name} ({', '.join(edited)}) together with an upgrade of "
                "zbroker. Deploy the edit first, with the machines' present version as --package, or upgrade with the "
                "program that the machines have"
            )


def downgrade_error(node: str, old: str, new: str) -> DeployError:
    """Returns the error for a package that is older than a node's."""
    return DeployError(
        f"{node} has a zbroker with {old}, and the package has {new}. Only --rollback downgrades; upgrade zbroker on "
        "this computer, or give a newer --package"
    )


def _version(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)[:3]]


def _public_keys(key: KeyFile | None) -> tuple[str, ...]:
    """Returns the previous, the served and the next key. A missing key is empty."""
    pairs = (key.previous, key.pair, key.next) if key else (None, None, None)
    return tuple(pair.public if pair else "" for pair in pairs)


def _may_follow(old: KeyFile | None, new: KeyFile | None) -> bool:
    """Returns whether a key file is at most one step of a key rotation from another.

    As (previous, served, next), a rotation from key A to key B has these states:
    (-, A, -), (-, A, B), (A, B, -) and (-, B, -). Each step can be undone except the last, which retires A.
    """
    previous, served, upcoming = _public_keys(old)
    wanted = _public_keys(new)
    if upcoming:
        return wanted in (("", served, ""), ("", served, upcoming), (served, upcoming, ""))
    if previous:
        return wanted in (("", previous, served), (previous, served, ""), ("", served, ""))
    return wanted[:2] == ("", served)


def _check_keys(node: Node, nodes: Sequence[Node], *, is_rollback: bool) -> None:
    key = node.wanted.key
    for other in nodes:
        # After an unconfirmed switch, the process may still have the recorded key.
        possible = other.outlines[-1:] if other.record.unconfirmed is None else other.outlines
        if all(_may_follow(old.key, key) for old in possible):
            continue
        if is_rollback:
            raise DeployError("a rollback would bring back a retired key; edit the folder and deploy it instead")
        if other.is_running:
            raise DeployError(
                f"the folder's cluster key is retired, or more than one step of a rotation from the key of "
                f"{other.name}. Copy that node's cluster.key to shared/, and deploy after each step. To replace the "
                f"node's key at once, first run `sudo systemctl stop {unit_name(other.name)}` on its machine"
            )
    for name, service in node.wanted.services.items():
        if key and service.trusted is not None and key.pair.public not in service.trusted:
            raise DeployError(
                f"{service.key} of the service {name} does not trust the key that the nodes will serve; run "
                f"`zbroker key refresh {service.key} --key cluster.key` in shared/"
            )


def _removals(nodes: Sequence[Node]) -> Iterator[str]:
    """Yields the questions about what an outdated or incomplete copy of the folder would remove."""
    listed = {name for node in nodes for old in node.outlines for name in old.cluster_nodes}
    if unlisted := sorted(listed.difference(*(node.wanted.cluster_nodes for node in nodes))):
        yield (
            f"These nodes will be removed from cluster.yaml: {', '.join(unlisted)}. A deployment does not stop them, "
            "and they keep any partitions and votes; see `zbroker topic move` and `zbroker cluster remove-voter`."
        )
    present = {name for node in nodes for old in node.outlines for name in old.services}
    wanted = {name for node in nodes for name in node.wanted.services}
    if services := sorted(present - wanted):
        yield f"These services will be stopped and removed: {', '.join(services)}."
    removed = {path for node in nodes for path in node.files if path not in node.release.files}
    if secrets := sorted(filter(_SECRET.search, removed)):
        yield (
            f"These secrets are not in the folder, and will be removed from the machines: {', '.join(secrets)}. A git "
            "clone lacks them; to keep them, copy them from the folder that was deployed last."
        )


def _questions(node: Node, contents: Contents) -> Iterator[str]:
    for path, file in sorted(node.files.items()):
        new = node.release.files.get(path)
        if file.digest in node.record.written.get(path, ()) or (new and new.digest == file.digest):
            continue
        origin = "was edited on" if path in node.record.written else "was not deployed to, but exists on"
        difference = show_difference(path, contents[file.digest], contents[new.digest] if new else b"")
        yield f"{path} {origin} {node.name}, and will be {'replaced' if new else 'removed'}.\n{difference}"
    expected = own_lines(node.release.unit)
    if node.record.current and node.record.serial:
        expected += own_lines(node.record.current.unit)
    lost = [line for line in own_lines(node.unit) if line not in expected]
    if lost and node.record.unconfirmed is None:
        name = unit_name(node.name)
        difference = show_difference(name, "\n".join(lost).encode(), b"")
        yield f"{name} was edited on its machine. To keep these lines, add them to {node.name}/{name}.\n{difference}"
    if node.found and not _may_follow(node.found.key, node.wanted.key):
        yield f"{node.name} has an unrelated cluster key, which will be replaced."
