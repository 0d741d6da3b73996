"""Reads the files that `zbroker cluster deploy` has left on a node's machine, for the node's findings.

They show whether a deployment has installed the node, and which apps a deployment has stopped. If that deployment was
interrupted, nothing would start these apps again, so the node reports them.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from pathlib import Path

from zbroker.base.system.locks import lock_file
from zbroker.node.config.paths import DEPLOY_STATE, HOME

LOOK_INTERVAL_S = 2.0


class Deployed:
    """The traces of a node's deployments.

    Attributes:
        is_deployed: whether a deployment has installed the node.
    """

    def __init__(self, node: str, file: Path | None) -> None:
        in_place = file is not None and file.absolute().parent == Path(HOME, node)
        self.is_deployed = in_place and os.path.exists(DEPLOY_STATE / f"{node}.json")
        self._marker = DEPLOY_STATE / f"{node}.stopped"
        self._look_at = 0.0
        self._stopped: list[str] = []

    def apps_left_stopped(self, declared: Iterable[str]) -> list[str]:
        """Returns the apps that a deployment has stopped, if that deployment is gone and the node still lacks them."""
        if self.is_deployed and time.monotonic() >= self._look_at:
            self._look_at = time.monotonic() + LOOK_INTERVAL_S
            self._stopped = _read_unless_locked(self._marker)
        return sorted(set(self._stopped).difference(declared)) if self._stopped else []


def _read_unless_locked(marker: Path) -> list[str]:
    try:
        with marker.open(encoding="utf-8", errors="replace") as file:
            lock_file(file.fileno())  # a deployment that is at work holds a lock
            return file.read().split()
    except OSError:
        return []
