"""Applies a folder's `resources.yaml`, which lists topics, queues and users, at the right moments of a deployment.

New services need their topics and users before they start, but old services need their rights until they are replaced.
So if any node changes, the file is applied twice: an interim version that takes no right away before the services
change, and the whole file at the end. Before either, `preview` finds the differences to show, and makes the keys that
new services need among their files.

The folder remembers the id of the cluster that it was applied to. If the cluster is now another one, it may be a
rebuilt cluster that waits for a restore, and new topics would be in that restore's way. The file is then *held back*
until the cluster has users, or, if no users are to be applied, until it has restored topics (`awaits_restore`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator
from pathlib import Path

from msgspec.structs import replace

from zbroker.base.text import command_line
from zbroker.client.admin.batch_client import BatchClient
from zbroker.node.config.cluster_folders import CLUSTER_ID, RESOURCES
from zbroker.node.config.paths import SHARED
from zbroker.operations.deploy.folder import Folder
from zbroker.operations.deploy.model import Contents, DeployError, Terminal
from zbroker.operations.deploy.outline import outline_if_valid, read_outline
from zbroker.operations.deploy.resources.apply import Application, read_present
from zbroker.operations.deploy.resources.changes import Present, awaits_restore, compare, interim
from zbroker.operations.deploy.resources.file import Resources, read_resources
from zbroker.operations.deploy.resources.key_files import DEVICE_KEYS, KeyFiles
from zbroker.shared.mqtt.routes import Route
from zbroker.shared.security.keys import KeyFile


def _mqtt_routes(folder: Folder, contents: Contents) -> tuple[Route, ...] | None:
    """Returns the routes of a folder's MQTT servers, or None if it has no such server."""
    outlines = (outline_if_valid(node, files, contents) for node, files in folder.files.items())
    return next((each.mqtt_routes for each in outlines if each and each.mqtt_routes is not None), None)


class Provision:
    """A folder's topics, queues and users on their way into the cluster. Creating it checks the file.

    Attributes:
        lines: the difference that `preview` has found.
        risks: the changes among them that need consent.
        awaits_restore: whether the file is held back, so that a backup can be restored.
        has_changed: whether `apply` has begun a change.
    """

    def __init__(self, folder: Folder, contents: Contents, terminal: Terminal) -> None:
        file = folder.path / RESOURCES
        written = read_resources(file) if file.exists() or file.is_symlink() else Resources(file)
        self.wanted = replace(written, mqtt_routes=_mqtt_routes(folder, contents))
        self.lines: list[str] = []
        self.risks: list[str] = []
        self.awaits_restore = False
        self.has_changed = False
        self._folder = folder
        self._terminal = terminal
        self._earlier_id = ""
        with contextlib.suppress(FileNotFoundError):
            self._earlier_id = (folder.path / CLUSTER_ID).read_text("utf-8-sig", errors="replace").strip()
        self.files = self._find_key_files(contents) if self.wanted.users else None
        if written.is_empty and (folder.path / SHARED / RESOURCES).exists():
            terminal.warn(f"{folder.path / SHARED / RESOURCES} is not applied; the place for that file is {file}")

    def preview(self, client: BatchClient | None, installed: Collection[str]) -> None:
        """Checks the file against the cluster, and adds the keys of new services to the folder, without writing them.

        Args:
            client: None if the cluster has no controller.
            installed: the paths of the files that the machines have.
        """
        present = read_present(client, self.wanted) if client else Present(nodes=0, users={} if self.files else None)
        present = replace(present, nodes=max(present.nodes, len(self._folder.nodes)))
        self.awaits_restore = (client is not None or not installed) and self._is_held_back(present)
        if (client or not installed) and not self.awaits_restore:
            application = self.application(self.wanted, present, client)
            self.lines, self.risks = application.changes.lines, application.changes.risks
            keys = [key for key in application.keys if self.files and self.files.is_new(key)]
        else:
            if not installed:
                compare(self.wanted, present)
            keys = list(self._keys_that_exist_nowhere(installed))
        for key in keys:
            if self.files and key.user in self.files.of_services:
                self._folder.add(key.path, key.text().encode())

    def apply(self, client: BatchClient, *, is_last: bool) -> None:
        """Makes the cluster match the file. Until the last call, old services keep their users and their rights."""
        present = read_present(client, self.wanted)
        self.awaits_restore = not self.wanted.is_empty and self._is_held_back(present)
        if self.awaits_restore:
            return
        if is_last and self.wanted.users and present.users is None:
            self._terminal.warn(f"the users in {self.wanted.path} are not applied, since the cluster has no keys")
        application = self.application(self.wanted if is_last else interim(self.wanted, present), present, client)
        if application.changes.lines:
            self._terminal.say(f"applying {RESOURCES}")
        if not self.lines:  # the cluster was down when the plan was made
            for line in application.changes.lines:
                self._terminal.say(f"  {line}")
        if risks := [risk for risk in application.changes.risks if risk not in self.risks]:
            self._terminal.confirm(risks)
        self.has_changed |= bool(application.changes.lines)
        application.run(client, self._terminal.say)
        self.remember(present)

    def application(self, wanted: Resources, present: Present, client: BatchClient | None) -> Application:
        """Returns the checked changes."""
        wanted = replace(wanted, mqtt_routes=self.wanted.mqtt_routes)
        return Application(wanted, present, self.files, client, is_first=self._is_first(present))

    def remember(self, present: Present) -> None:
        """Notes in the folder that it was applied to this cluster."""
        if self._is_first(present):
            (self._folder.path / CLUSTER_ID).write_text(f"{present.cluster_id}\n")
            self._earlier_id = present.cluster_id

    def restore_advice(self) -> str:
        """Returns what to do with a cluster that awaits its restore."""
        return (
            f"This cluster is new, and the folder has served another cluster. {RESOURCES} is not applied, so devices "
            "and services wait.\nTo bring the records, users and positions back, run `zbroker restore DIR`. Deploy "
            f"again afterwards if {RESOURCES} is newer than the backup.\nTo begin without a backup, run "
            f"`{command_line('apply', self.wanted.path)}`."
        )

    def _is_first(self, present: Present) -> bool:
        return not self._earlier_id or self._earlier_id != present.cluster_id

    def _is_held_back(self, present: Present) -> bool:
        return awaits_restore(self.wanted, present, self._earlier_id)

    def _keys_that_exist_nowhere(self, installed: Collection[str]) -> Iterator[KeyFile]:
        if self.files:
            for user, path in self.files.of_services.items():
                if not path.exists() and "/".join(path.relative_to(self._folder.path).parts[1:]) not in installed:
                    yield self.files.make(user)

    def _find_key_files(self, contents: Contents) -> KeyFiles | None:
        folder = self._folder
        outlines = [read_outline(node, files, contents) for node, files in folder.files.items()]
        if (cluster_key := outlines[0].key) is None:
            return None
        if DEVICE_KEYS in map(str.lower, folder.nodes):
            raise DeployError(f"a node named {DEVICE_KEYS} would get all users' keys; use `zbroker user apply` instead")
        names = {user.name for user in self.wanted.users or ()}
        of_services: dict[str, Path] = {}
        for outline in outlines:
            for name, service in outline.services.items():
                if service.user not in names or service.key.startswith("/"):
                    continue
                own = folder.path / outline.node / service.key
                path = own if own.exists() else folder.path / SHARED / service.key
                if not path.exists() and (other := folder.path / DEVICE_KEYS / f"{service.user}.key").exists():
                    raise DeployError(f"the service {name} needs {path}; if it is to use {other}, move that file there")
                of_services.setdefault(service.user, path)
        return KeyFiles(folder.path, of_services, cluster_key.cluster, ",".join(map(str, folder.nodes.values())))
