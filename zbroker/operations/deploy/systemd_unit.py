"""Rewrites a node's systemd unit so that it runs zbroker from the virtual environment that a deployment has installed.

The unit comes from the deployed folder, where its *owner*, the person who deploys, may have edited it. A deployment
sets `Type=notify`, puts the environment first in `PATH`, and has `ExecStart` find zbroker there. The owner's other
settings stay. `own_lines` returns a unit without what a deployment replaces, so that a plan can tell whether somebody
has edited the unit on the machine.
"""

from __future__ import annotations

import re

from zbroker.node.config.cluster_folders import PROGRAM_FOLDERS
from zbroker.node.config.paths import HOME

_DEFAULTS = ("ExecReload=/usr/bin/env kill -HUP $MAINPID", "KillMode=mixed", "OOMPolicy=continue")
"""Units of older releases lack these lines."""
_REPLACED = re.compile(r'#|$|Type=|Environment=("PATH=[^"]*"|PATH=\S*)$')


def own_lines(unit: str) -> list[str]:
    """Returns a unit's lines, without comments and without what depends on the environment."""
    unit = re.sub(r"(?m)^ExecStart=\S*/zbroker ", "ExecStart=/usr/bin/env zbroker ", unit)
    return [line for line in map(str.strip, unit.splitlines()) if not _REPLACED.match(line)]


def environment_files(unit: str) -> list[str]:
    """Returns the paths of the files from which systemd reads variables when it starts the unit."""
    return re.findall(r"(?m)^EnvironmentFile *= *-?(.+)", unit)


def _search_path(unit: str, environment: str) -> str:
    """Returns the PATH for an environment, with the folders that the owner has added in the unit."""
    folders = [f"{environment}/bin", "/usr/local/bin", "/usr/bin", "/bin"]
    for value in re.findall(r'(?m)^Environment="?PATH=([^"=\r\n]*)"?\s*$', unit):
        # `cluster init` puts a folder of the owner's computer before the environment that is installed by hand.
        folders += re.sub(rf"([^:]*:)?{re.escape(PROGRAM_FOLDERS[0])}", "", value.strip()).split(":")
    return ":".join(dict.fromkeys(filter(None, folders)))


def runs_node(unit: str, node: str) -> bool:
    """Returns whether a unit runs a node with the user and in the folder that a deployment uses."""
    lines = own_lines(re.sub(r"\\\r?\n", " ", unit))
    has_file = any(line.startswith("ExecStart=") and f"{HOME}/{node}/node.yaml" in line for line in lines)
    return has_file and {"[Service]", "User=zbroker"} <= set(lines)


def adapt(unit: str, environment: str) -> str:
    """Returns the unit that runs a node from an environment."""
    lines = own_lines(unit)
    names = {line.partition("=")[0] for line in lines}
    added = [
        "Type=notify",
        f'Environment="PATH={_search_path(unit, environment)}"',
        *(line for line in _DEFAULTS if line.partition("=")[0] not in names),
    ]
    text = "\n".join(["# Written by `zbroker cluster deploy`, from the unit in the deployed folder.", *lines, ""])
    return text.replace("[Service]", "\n".join(["[Service]", *added]), 1)
