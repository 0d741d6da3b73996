"""Reads the folder from which `zbroker cluster deploy` deploys, and works out which files each node gets.

The folder has one subfolder for each node, and `shared/` with the files for all nodes. A node gets both, and the shared
file wins if both have a name. A node's subfolder may have a *copy* of a shared file, and always gets a copy of the
cluster's key file if there is one. A deployment updates these copies, and removes those of cluster.yaml.

Somebody may have edited a copy by mistake, and that edit must not vanish silently. So `COPIES_RECORD` has each copy's
hash as the last deployment left it. A copy that matches neither that hash nor the shared file is replaced only after a
question, and is kept as `.replaced-NAME`.
"""

from __future__ import annotations

import filecmp
import fnmatch
import json
import os
from collections.abc import Iterator
from pathlib import Path

from zbroker.base.encodings import detect_encoding
from zbroker.node.config import cluster_folders
from zbroker.node.config.cluster_folders import CLUSTER_FILE, COPIES_RECORD, KEY_FILE, RESOURCES, unit_name
from zbroker.node.config.paths import SHARED
from zbroker.node.disk.data_folder_info import IDENTITY, LOG_FOLDERS
from zbroker.operations.deploy.differences import show_difference
from zbroker.operations.deploy.model import Contents, DeployError, File
from zbroker.operations.deploy.outline import read_nodes

_IGNORED = (
    *(".git*", ".venv", "__pycache__", ".*_cache", ".replaced-*", ".draft-*"),
    *("*~", ".*.sw?", ".#*", "#*#", "~$*", ".~lock.*", ".idea", ".vscode", ".ipynb_checkpoints"),
    *(".DS_Store", "._*", "Thumbs.db", "desktop.ini", "*:Zone.Identifier"),
)


def is_ignored(name: str) -> bool:
    """Returns whether a file or folder is a tool's by-product."""
    return any(fnmatch.fnmatch(name, pattern) for pattern in _IGNORED)


def _is_data_folder(folder: Path) -> bool:
    """Returns whether a folder has a node's identity, or a damaged identity beside a node's logs."""
    identity = folder / IDENTITY
    if not identity.is_file():
        return False
    content = identity.read_bytes()
    if all(field in content for field in (b'"format"', b'"node"', b'"disk_id"')):
        return True
    return any(any((folder / name).rglob("[0-9]*.log")) for name in LOG_FOLDERS)


def walk(folder: Path) -> Iterator[Path]:
    """Yields the files below a folder, without by-products, virtual environments and data folders. Follows links."""
    for entry in sorted(folder.iterdir()):
        if is_ignored(entry.name):
            continue
        if entry.name != entry.name.encode(errors="replace").decode():
            raise DeployError(f"the name {os.fsencode(entry.name)!r} in {folder} is not UTF-8; rename the file")
        if entry.is_file():
            yield entry
        elif not entry.is_dir():
            raise DeployError(f"{entry} is a broken link or a special file, and cannot be deployed; remove it")
        elif not (_is_data_folder(entry) or (entry / "pyvenv.cfg").exists()):
            yield from walk(entry)


class Folder:
    """A folder as `zbroker cluster init` writes it. Only `update_copies` changes it.

    Attributes:
        nodes: each node's address.
        files: the files that each node gets.
        units: each node's systemd unit.
    """

    def __init__(self, path: Path, contents: Contents) -> None:
        self.path = path
        self.files: dict[str, dict[str, File]] = {}
        self.units: dict[str, str] = {}
        self._edited: dict[tuple[str, str], list[str]] = {}
        self._contents = contents
        self._updates: dict[Path, File] = {}
        self._removals: list[Path] = []
        self._copies: dict[str, str] = {}
        self._shared = self._read_shared()
        self.nodes = read_nodes(contents[self._shared["cluster.yaml"].digest], path / SHARED / "cluster.yaml")
        if SHARED in self.nodes:
            raise DeployError(f"a node named {SHARED} cannot be deployed, because {path / SHARED} is for all nodes")
        for node in self.nodes:
            self._read_node(node)

    @property
    def questions(self) -> list[str]:
        """Descriptions of the edited copies that `update_copies` would replace."""
        return [
            f"{self.path / SHARED / name} will replace {', '.join(paths)}, with these changes. If a node's copy is "
            f"the right version, copy it to {SHARED}/ first.\n"
            + show_difference(name, self._contents[digest], self._contents[self._shared[name].digest])
            for (name, digest), paths in self._edited.items()
        ]

    def misplaced(self) -> Iterator[tuple[Path, Path]]:
        """Yields each top-level entry that is easily taken for a deployed file or folder, with the deployed path."""
        names = [*self.nodes, SHARED, *(f"{SHARED}/{name}" for name in self._shared if "/" not in name)]
        places = {Path(name).name.casefold(): self.path / name for name in names if not name.endswith(".md")}
        for entry in sorted(self.path.iterdir()):
            place = places.get(entry.name.casefold())
            if entry.name == RESOURCES:
                continue
            if place is None or entry.name in names or not (entry.exists() and place.exists()):
                continue
            if not entry.samefile(place) and not filecmp.cmp(entry, place, shallow=False):
                yield entry, place

    def add(self, path: Path, content: bytes) -> None:
        """Gives the nodes a file in `shared/` or in one node's folder, which `update_copies` writes."""
        top, *parts = path.relative_to(self.path).parts
        file = self._updates[path] = self._contents.add(content)
        for node in self.nodes if top == SHARED else [top]:
            self.files[node]["/".join(parts)] = file

    def update_copies(self) -> None:
        """Updates the copies of shared files, removes those of cluster.yaml, and writes added files and new nodes."""
        for path, file in self._updates.items():
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
            draft = path.with_name(f".draft-{path.name}")
            draft.touch(0o600)
            draft.write_bytes(self._contents[file.digest])
            draft.replace(path)
        for path in self._removals:
            if path.is_symlink() or path.resolve() != (self.path / SHARED / CLUSTER_FILE).resolve():
                path.unlink(missing_ok=True)  # but not the file to which the shared one only links
        if self._copies != self._known_copies():
            (self.path / COPIES_RECORD).write_text(json.dumps(self._copies, indent=2))

    def _known_copies(self) -> dict[str, str]:
        try:
            return dict(json.loads((self.path / COPIES_RECORD).read_bytes()))
        except (FileNotFoundError, ValueError, TypeError):
            return {}  # every difference becomes a question

    def _read(self, name: str) -> dict[str, File]:
        folder = self.path / name
        if not folder.exists():
            return {}
        if _is_data_folder(folder):
            raise DeployError(f"{folder} is a data folder, which is never copied; keep only the node's files there")
        return {
            file.relative_to(folder).as_posix(): self._contents.add(
                file.read_bytes(), is_executable=os.access(file, os.X_OK)
            )
            for file in walk(folder)
        }

    def _read_shared(self) -> dict[str, File]:
        shared = self._read(SHARED)
        if "node.yaml" in shared:
            raise DeployError(f"{self.path / SHARED} contains node.yaml; move that file to its node's folder")
        for name in sorted({CLUSTER_FILE, KEY_FILE} - set(shared)):
            versions = {copy.read_bytes(): copy for copy in sorted(self.path.glob(f"*/{name}"))}
            if len(versions) > 1:
                first, second, *_ = versions
                raise DeployError(
                    f"{versions[first]} and {versions[second]} differ; copy the right file to "
                    f"{self.path / SHARED / name}\n{show_difference(name, first, second)}"
                )
            for content in versions:
                shared[name] = self._contents.add(content)
                self._updates[self.path / SHARED / name] = shared[name]
        if "cluster.yaml" not in shared:
            raise DeployError(f"{self.path} has no {SHARED}/cluster.yaml; give a folder of `zbroker cluster init`")
        return shared

    def _read_node(self, node: str) -> None:
        own = self._read(node)
        for name, text in cluster_folders.node_files(node, list(self.nodes.items())).items():
            if name not in own:
                own[name] = self._contents.add(text.encode())
                self._updates[self.path / node / name] = own[name]
        unit = self._contents[own.pop(unit_name(node)).digest]
        self.units[node] = unit.decode(detect_encoding(unit), errors="replace").lstrip("\ufeff")
        self.files[node] = own | self._shared
        for name in self._shared:
            if name in own or name == KEY_FILE:
                self._compare_copy(node, name, own.get(name))

    def _compare_copy(self, node: str, name: str, copy: File | None) -> None:
        original = self._shared[name]
        path = self.path / node / name
        if copy and copy.digest not in (original.digest, self._known_copies().get(f"{node}/{name}")):
            self._edited.setdefault((name, copy.digest), []).append(str(path))
            self._updates[path.with_name(f".replaced-{path.name}")] = copy
        if name == CLUSTER_FILE:  # the next edit would outdate this copy, and somebody might install it
            self._removals.append(path)
            return
        self._copies[f"{node}/{name}"] = original.digest
        if copy is None or copy.digest != original.digest:
            self._updates[path] = original
