"""A single node that is restored from a backup, or comes back from an old disk image."""

from __future__ import annotations

import contextlib
import os
import shutil

from zbroker.backup import backup, restore
from zbroker.testing.nodes import running_node

NO_CLOCK = """
from zbroker.core.metadata.controller import unused_epochs
unused_epochs.SKIPPING_END = 0
"""


def without_clock(folder, monkeypatch):
    """Keeps the leader epochs of new nodes from jumping, so that they repeat after an image's start."""
    (folder / "sitecustomize.py").write_text(NO_CLOCK)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)


class Site:
    def __init__(self, node, folder):
        self.node = node
        self.servers = node.servers
        self._folder = folder

    def back_up(self, name="backup"):
        backup(self.servers, self._folder / name)

    def destroy(self):
        self.node.kill()
        shutil.rmtree(self.node.data)
        self.node.start()

    def restore(self, name="backup"):
        self.destroy()
        restore(self.servers, self._folder / name)

    def take_image(self):
        self.node.stop()
        shutil.copytree(self.node.data, self._folder / "image")
        self.node.start()

    def boot_image(self):
        self.node.kill()
        shutil.rmtree(self.node.data)
        shutil.copytree(self._folder / "image", self.node.data)
        self.node.start()


@contextlib.contextmanager
def running_site(folder):
    with running_node(folder / "node", topics={"fsync": "never"}) as node:
        yield Site(node, folder)
