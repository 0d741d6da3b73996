"""The folders of `zbroker cluster init`: all that each machine of a new cluster needs, but zbroker itself."""

from __future__ import annotations

import json
import os
import re
import shutil
import sysconfig
from collections.abc import Sequence
from pathlib import Path

import msgspec

from zbroker import config
from zbroker.config import addresses
from zbroker.errors import ConfigError
from zbroker.security.keys import KeyFile, cluster_key
from zbroker.units import Address, UnitError, parse_address

DEFAULT_PORT = 5550
HOME = "/var/lib/zbroker"
"""Where the systemd unit expects a node's folder."""
PROGRAM_FOLDERS = ("/opt/zbroker/.venv/bin", "/usr/local/bin", "/usr/bin")

_NODE = """\
# The node on this machine: `zbroker run node.yaml`. Paths start at this file's folder, so the folder can be anywhere.

node: {name}
data: data                       # made at the first start. Never copy it to another machine
cluster: cluster.yaml            # the same file on every machine

# http: 0.0.0.0:{http}             # /metrics and /health, for your monitoring
# limits: {{memory: 256MiB}}       # use less on a small machine
"""

_CLUSTER = """\
# The settings of the whole cluster. Every machine has the same copy of this file.

name: {name}
key: cluster.key                 # whoever has this file is the cluster's administrator

# Each node needs four TCP ports, from this one on. Clients use the first two.
nodes:
{nodes}
# session_timeout: 1s            # a node that is silent for this long is taken for dead
# topics: {{partitions: 4}}        # defaults for new topics
"""

_UNIT = """\
[Unit]
Description=zbroker node {name}
Wants=network-online.target
After=network-online.target

[Service]
User=zbroker
# systemd gives this folder, with all that is in it, to the user.
StateDirectory=zbroker/{name}
StateDirectoryMode=0700
Environment="PATH={path}"
ExecStart=/usr/bin/env zbroker run {home}/{name}/node.yaml
Restart=on-failure
RestartSec=5
LimitNOFILE=65536
TimeoutStopSec=120
{low_ports}
[Install]
WantedBy=multi-user.target
"""
_LOW_PORTS = """\
# Only root may listen on a port below 1024 without this.
AmbientCapabilities=CAP_NET_BIND_SERVICE
"""


def parse_node(text: str) -> tuple[str, Address]:
    """A node's name and address.

    >>> parse_node("hall1=192.168.1.11"), parse_node("b=[fd00::2]:6000")
    (('hall1', Address(host='192.168.1.11', port=5550)), ('b', Address(host='fd00::2', port=6000)))
    """
    name, _, address = (part.strip() for part in text.partition("="))
    if not (name and address):
        raise UnitError(f"found {text!r}, expected NAME=HOST or NAME=HOST:PORT, such as node1=192.168.1.11")
    has_port = ":" in address and not address.endswith("]")
    return name, parse_address(address if has_port else f"{address}:{DEFAULT_PORT}")


def unit_name(node: str) -> str:
    """The file name of a node's systemd unit."""
    return f"zbroker-{node}.service"


def program_folders() -> list[str]:
    """Where the unit looks for the command `zbroker`: first where it is on this machine."""
    here = sysconfig.get_path("scripts")
    return list(dict.fromkeys([here] * (here.isprintable() and ":" not in here) + list(PROGRAM_FOLDERS)))


def write_folders(folder: Path, name: str, nodes: Sequence[tuple[str, Address]], key: KeyFile | None = None) -> None:
    """Writes a folder for each node, or none.

    Args:
        key: the key of an earlier cluster, whose users' key files are to work with this one. Else a new key is made.

    Raises:
        ConfigError: the nodes make no cluster, something is in the way, or a file cannot be written.
    """
    _check(name, nodes)
    servers = ",".join(str(address) for _, address in nodes)
    key = msgspec.structs.replace(key or cluster_key(folder), servers=servers)
    lines = "".join(f"  {_scalar(node)}: {_scalar(str(address))}\n" for node, address in nodes)
    path = re.sub(r'[\\"]', r"\\\g<0>", ":".join(program_folders())).replace("%", "%%")
    made: list[Path] = []
    try:
        taken = [folder / node for node, _ in nodes if os.path.lexists(folder / node)]
        if taken := taken or [file.parent for file in sorted(folder.glob("*/cluster.yaml"))]:
            raise ConfigError(
                f"{taken[0]} exists, and nothing was written; give another folder. To add a machine to a cluster, copy "
                "a node's folder without its data, and name the new node in node.yaml and cluster.yaml"
            )
        folder.mkdir(parents=True, exist_ok=True)
        for node, address in nodes:
            (own := folder / node).mkdir(0o700)
            made.append(own)
            texts = {
                "node.yaml": _NODE.format(name=_scalar(node), http=_http_port(address)),
                "cluster.yaml": _CLUSTER.format(name=_scalar(name), nodes=lines),
                unit_name(node): _UNIT.format(
                    name=node, path=path, home=HOME, low_ports=_LOW_PORTS * (address.port < 1024)
                ),
            }
            for file, text in texts.items():
                (own / file).write_text(text, encoding="utf-8", newline="\n")
            msgspec.structs.replace(key, path=own / "cluster.key").write()
    except BaseException as error:
        for own in made:
            shutil.rmtree(own, ignore_errors=True)
        if isinstance(error, OSError):
            raise ConfigError(f"{error.filename or folder} cannot be written: {error.strerror}") from None
        raise


def _check(name: str, nodes: Sequence[tuple[str, Address]]) -> None:
    names = [node.lower() for node, _ in nodes]
    if twice := next((node for node, _ in nodes if names.count(node.lower()) > 1), None):
        raise ConfigError(f"the name {twice!r} is given twice; each node needs its own, whatever the case")
    local = [node for node, address in nodes if addresses.machine_of(address.host) == addresses.LOCALHOST]
    if 0 < len(local) < len(nodes):
        raise ConfigError(f"other machines cannot reach {local[0]} on loopback; give its address on the network")
    cluster = {"name": name, "nodes": {node: str(address) for node, address in nodes}}
    try:
        config.loads(json.dumps({"node": nodes[0][0], "data": "data", "cluster": cluster}), "-")
    except ConfigError as error:  # its place is in no file
        raise ConfigError(error.message.partition(": ")[2]) from None


def _http_port(address: Address) -> int:
    above = address.port + addresses.PORTS_PER_NODE
    return above if above <= 65535 else address.port - 1


def _scalar(text: str) -> str:
    """Text in YAML, in quotes if it could be read as something else."""
    is_plain = re.fullmatch(r"[A-Za-z][\w.:-]*|[0-9]+(\.[0-9]+){3}:[0-9]+", text)
    is_word = text.lower() in ("true", "false", "yes", "no", "on", "off", "null")
    return text if is_plain and not is_word else json.dumps(text)
