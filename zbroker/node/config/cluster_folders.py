"""Writes the folders of `zbroker cluster init`, with everything that a new cluster's machines need besides zbroker.

Each node gets a folder with its node.yaml, its systemd unit and a copy of the cluster's new key. The folder `shared`
has the files that are the same on all machines, such as cluster.yaml. The user edits these files, and `zbroker cluster
deploy` brings them to the machines. Most of this module is the files' templates.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import re
import shutil
import sysconfig
import unicodedata
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from zbroker.base.plain_address import PLAIN_PORT
from zbroker.base.units import Address, UnitError, parse_address
from zbroker.errors import ConfigError
from zbroker.node import config
from zbroker.node.config import addresses
from zbroker.node.config.paths import HOME, SHARED
from zbroker.shared.mqtt.settings import MQTT_PORT
from zbroker.shared.placement.machines import LOCALHOST, first_voters, group_by_host, plain_host
from zbroker.shared.security.keys import KeyFile, cluster_key

DEFAULT_PORT = 5550
KAFKA_PORT = 9092
PORT_STEP = 10
"""The distance between the base ports of a machine's nodes. It leaves room for each node's HTTP port."""
PORT_MAX = 65535
PROGRAM_FOLDERS = ("/opt/zbroker/.venv/bin", "/usr/local/bin", "/usr/bin")
CLUSTER_FILE = "cluster.yaml"
KEY_FILE = "cluster.key"
"""The only shared file of which each node's folder has a copy."""
COPIES_RECORD = ".deployed.json"
"""The hashes of the copies as zbroker wrote them, which tell an outdated copy from an edited copy."""
RESOURCES = "resources.yaml"
CLUSTER_ID = "cluster.id"
"""The file with the id of the cluster that the folder was last applied to.

If a deployment meets a cluster with another id, that cluster may be a replacement that still needs a restore.
"""

_RESOURCES = """\
# The cluster's topics, queues and users. `zbroker cluster deploy` applies this file before it starts the services.
# No topic or queue is ever deleted this way. A section or a setting that you leave out stays as it is.

# topics:
#   readings: {partitions: 4, retention: 30d}
#   orders: {schema: order.json}       # a JSON Schema beside this file
#   alarms:                            # with the default settings

# queues:
#   tickets: {topics: [alarms], attempts: 3}

# Each new user gets a key file. It goes where a service's `key` names it, such as shared/keys/archive.key. Any other
# key goes to keys/ beside this file, and stays off the nodes. Users that are not listed are removed, after a question.
# users:
#   archive:
#     read: [readings, zbroker.refused.archive]
#     group: [archive]
#     write: [zbroker.refused.archive]
#     manage: [zbroker.refused.archive]
#   averages: {app: [averages], read: [readings], write: [alarms]}
#   oven-1: {write: [readings], rate: 100KiB/s}
#   oven-2: {publish: [plant/oven-2/#]}   # an MQTT device gets no key, but `zbroker user password oven-2`
"""

_GITIGNORE = f"""\
# Secrets. Keep a copy of them in a safe place.
*.key
*.env
keys/

{COPIES_RECORD}
.replaced-*
__pycache__/
/wheels/
"""

_NODE = """\
# A node on this machine: `zbroker run node.yaml`. Paths start at this file's folder.

node: {name}
data: data                       # made at the first start. Never copy it to another machine
cluster: cluster.yaml            # from the folder shared, whose files every machine gets beside this one

plain: "{plain_host}:{plain}"            # for ZeroMQ clients in any language, with the same keys

# http: 0.0.0.0:{http}             # /metrics and /health, for your monitoring
# kafka: {{listen: "{any_host}:{kafka}", tls_cert: kafka.pem, tls_key: kafka-tls.key}}   # for Kafka's clients
{mqtt_sign}mqtt: "{plain_host}:{mqtt}"             # for MQTT devices, which log in with a password
# limits: {{memory: 256MiB}}       # for this node alone; use less on a small machine

# Programs that this node starts and watches. After a change: `systemctl reload zbroker-{plain_name}`
# services:
#   camera:
#     command: [python3, camera.py]
#     key: camera.key            # from `zbroker user add`
"""

_CLUSTER = """\
# The settings of the whole cluster. Every machine has the same copy of this file.

name: {name}
key: cluster.key                 # whoever has this file is the cluster's administrator

# Each node needs four TCP ports, from this one on. Clients use the first two.
nodes:
{nodes}
# session_timeout: 1s            # a node that is silent for this long is taken for dead
{defaults}
# Which topics store the messages of MQTT devices, if the nodes' files have `mqtt:`. All others go to the topic mqtt.
# mqtt_routes: {{plant/#: readings}}

# Programs that the nodes start and watch. Edit shared/cluster.yaml, and run `zbroker cluster deploy`.
# services:
#   archive:                     # one copy in the cluster, which moves when its machine fails
#     zbroker: bridge topic:readings sql:postgresql://db.lan/plant --table readings --group archive
#     key: keys/archive.key      # a deployment writes it for the user `archive` of resources.yaml
#   averages:
#     zbroker: app run averages.py --wait-for-cluster
#     key: keys/averages.key
#     nodes: all                 # a copy on each node
#   nightly:
#     zbroker: backup /mnt/nas/zbroker
#     schedule: "0 2 * * *"      # on {first}, the first node
"""
_DEFAULTS = """\
# topics: {partitions: 4}        # defaults for new topics
"""
_SHARED_DEFAULTS = """\

# Nodes on one host count as one machine. Look at these two settings again when you add a machine.
voters: [{voters}]   # on separate machines: up to three, or five if there are five machines
topics:                          # defaults for new topics
  replicas: {replicas}                    # one on each machine, up to three. min_insync follows: min(2, replicas)
  # partitions: {partitions}                # a topic needs a partition for each node to keep all nodes busy
"""

_UNIT = """\
[Unit]
Description=zbroker node {name}
Wants=network-online.target
After=network-online.target

[Service]
# A reload waits until the node can handle it.
Type=notify
User=zbroker
# systemd gives this folder, with all that is in it, to the user.
StateDirectory=zbroker/{name}
StateDirectoryMode=0700
Environment="PATH={path}"
ExecStart=/usr/bin/env zbroker run {home}/{name}/node.yaml
ExecReload=/usr/bin/env kill -HUP $MAINPID
# The node stops its services itself.
KillMode=mixed
# A service that runs out of memory does not stop the node.
OOMPolicy=continue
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


def expand_processes(nodes: Sequence[tuple[str, Address]], processes: int) -> list[tuple[str, Address]]:
    """Returns so many nodes for each given node, with numbered names and ports of their own.

    >>> [f"{name}={address}" for name, address in expand_processes([parse_node("hall=10.0.0.1")], 2)]
    ['hall-1=10.0.0.1:5550', 'hall-2=10.0.0.1:5560']

    Raises:
        ConfigError: there would be too many nodes, or too few ports.
    """
    if processes == 1:
        return list(nodes)
    if len(nodes) * processes > config.NODES_MAX:
        raise ConfigError(
            f"--processes {processes} makes {len(nodes) * processes} nodes, and a cluster has at most "
            f"{config.NODES_MAX}; give fewer processes or machines"
        )
    span = (processes - 1) * PORT_STEP + addresses.PORTS_PER_NODE
    for name, address in nodes:
        if address.port + span - 1 > PORT_MAX:
            raise ConfigError(
                f"--processes {processes} needs ports up to {address.port + span - 1} for {name}, and the highest "
                f"is {PORT_MAX}; give a base port of at most {PORT_MAX - span + 1}"
            )
    return [
        (f"{name}-{number + 1}", address.above(number * PORT_STEP))
        for name, address in nodes
        for number in range(processes)
    ]


def by_machine(nodes: Sequence[tuple[str, Address]]) -> list[list[tuple[str, Address]]]:
    """Returns the nodes of each machine, in their order."""
    machines = group_by_host({name: address.host for name, address in nodes})
    groups: dict[str, list[tuple[str, Address]]] = {}
    for name, address in nodes:
        groups.setdefault(machines[name], []).append((name, address))
    return list(groups.values())


def name_after(folder: Path) -> str:
    """Returns a cluster's name that is made of its folder's name.

    >>> name_after(Path("/srv/plant")), name_after(Path("Werk Süd 2")), name_after(Path("/"))
    ('plant', 'Werk-Sud-2', 'zbroker')
    """
    letters = unicodedata.normalize("NFKD", os.path.basename(os.path.abspath(folder))).encode("ascii", "ignore")
    return re.sub(r"[^A-Za-z0-9._-]+", "-", letters.decode()).strip("._-")[:63] or "zbroker"


def unit_name(node: str) -> str:
    """The file name of a node's systemd unit."""
    return f"zbroker-{node}.service"


def program_folders() -> list[str]:
    """Where the unit looks for the command `zbroker`: first where it is on this machine."""
    here = sysconfig.get_path("scripts")
    return list(dict.fromkeys([here] * (here.isprintable() and ":" not in here) + list(PROGRAM_FOLDERS)))


def write_folders(
    folder: Path,
    name: str,
    nodes: Sequence[tuple[str, Address]],
    key: KeyFile | None = None,
    *,
    spread: bool = False,
    mqtt: bool = False,
) -> None:
    """Writes a folder for each node, or none.

    Args:
        key: the key of an earlier cluster, whose users' key files are to work with this one. Else a new key is made.
        spread: whether voters and replicas go by the number of machines. Otherwise the file leaves both at their
            defaults, so that it agrees with the files that older releases wrote for the same nodes.
        mqtt: whether each node runs an MQTT server.

    Raises:
        ConfigError: the nodes make no cluster, something is in the way, or a file cannot be written.
    """
    _check(name, nodes)
    servers = ",".join(str(address) for _, address in nodes)
    others = {".gitignore": _GITIGNORE, RESOURCES: _RESOURCES} | ({CLUSTER_ID: "unknown\n"} if key else {})
    key = msgspec.structs.replace(key or cluster_key(folder), servers=servers)
    lines = "".join(f"  {_scalar(node)}: {_scalar(str(address))}\n" for node, address in nodes)
    defaults = _defaults(nodes) if spread else _DEFAULTS
    cluster = _CLUSTER.format(name=_scalar(name), nodes=lines, defaults=defaults, first=_scalar(nodes[0][0]))
    made: list[Path] = []
    try:
        taken = [folder / node for node, _ in nodes if os.path.lexists(folder / node)]
        if taken := taken or [file.parent for file in sorted(folder.glob(f"*/{CLUSTER_FILE}"))]:
            raise ConfigError(
                f"{taken[0]} exists, and nothing was written; give another folder. To add a machine to a cluster, name "
                f"its node in {SHARED}/{CLUSTER_FILE}, and deploy"
            )
        folder.mkdir(parents=True, exist_ok=True)
        for node, _ in nodes:
            (own := folder / node).mkdir(0o700)
            made.append(own)
            for file, text in node_files(node, nodes, mqtt=mqtt).items():
                (own / file).write_text(text, encoding="utf-8", newline="\n")
            msgspec.structs.replace(key, path=own / KEY_FILE).write()
        if not os.path.lexists(folder / SHARED):
            (folder / SHARED).mkdir(0o700)
            made.append(folder / SHARED)
        _write_shared(folder, cluster, [node for node, _ in nodes])
        for file, text in others.items():
            if not os.path.lexists(folder / file):
                (folder / file).write_text(text, encoding="utf-8", newline="\n")
    except BaseException as error:
        for own in made:
            shutil.rmtree(own, ignore_errors=True)
        if isinstance(error, OSError):
            raise ConfigError(f"{error.filename or folder} cannot be written: {error.strerror}") from None
        raise


def node_files(node: str, nodes: Sequence[tuple[str, Address]], *, mqtt: bool = False) -> dict[str, str]:
    """Returns the texts of a new node's own files, by file name."""
    address = dict(nodes)[node]
    any_host = "[::]" if ":" in address.host else "0.0.0.0"
    listen = "127.0.0.1" if plain_host(address.host) == LOCALHOST else any_host
    ports = dict(_optional_ports(nodes))[node]
    path = re.sub(r'[\\"]', r"\\\g<0>", ":".join(program_folders())).replace("%", "%%")
    low_ports = _LOW_PORTS if address.port < 1024 else ""
    values = {"any_host": any_host, "plain_host": listen, "mqtt_sign": "" if mqtt else "# ", **ports}
    return {
        "node.yaml": _NODE.format(name=_scalar(node), plain_name=node, **values),
        unit_name(node): _UNIT.format(name=node, path=path, home=HOME, low_ports=low_ports),
    }


def _write_shared(folder: Path, cluster: str, nodes: Sequence[str]) -> None:
    shared = folder / SHARED
    (shared / "keys").mkdir(0o700, exist_ok=True)
    (shared / CLUSTER_FILE).write_text(cluster, encoding="utf-8", newline="\n")
    own_key = folder / nodes[0] / KEY_FILE
    if not os.path.lexists(shared / KEY_FILE):
        shutil.copy(own_key, shared)
    digest = hashlib.sha256(own_key.read_bytes()).hexdigest()
    copies = {f"{node}/{KEY_FILE}": digest for node in nodes}
    (folder / COPIES_RECORD).write_text(json.dumps(copies, indent=2), encoding="utf-8")


def _check(name: str, nodes: Sequence[tuple[str, Address]]) -> None:
    names = [node.lower() for node, _ in nodes]
    if twice := next((node for node, _ in nodes if names.count(node.lower()) > 1), None):
        raise ConfigError(f"the name {twice!r} is given twice; each node needs its own, whatever the case")
    local = [node for node, address in nodes if plain_host(address.host) == LOCALHOST]
    if 0 < len(local) < len(nodes):
        raise ConfigError(f"other machines cannot reach {local[0]} on loopback; give its address on the network")
    cluster = {"name": name, "nodes": {node: str(address) for node, address in nodes}}
    try:
        config.loads(json.dumps({"node": nodes[0][0], "data": "data", "cluster": cluster}), "-")
    except ConfigError as error:  # its place is in no file
        raise ConfigError(error.message.partition(": ")[2]) from None


def _defaults(nodes: Sequence[tuple[str, Address]]) -> str:
    """Returns the end of cluster.yaml. If nodes share machines, voters and replicas go by the number of machines."""
    first_nodes = [group[0][0] for group in by_machine(nodes)]
    if len(first_nodes) == len(nodes):
        return _DEFAULTS
    voters = ", ".join(map(_scalar, first_voters(first_nodes)))
    return _SHARED_DEFAULTS.format(voters=voters, replicas=min(3, len(first_nodes)), partitions=len(nodes))


def _optional_ports(nodes: Sequence[tuple[str, Address]]) -> Iterator[tuple[str, dict[str, int]]]:
    """Yields each node's name, and ports for HTTP and gateways that nothing else of the cluster has on its host."""
    taken = {
        (plain_host(host), port + offset) for _, (host, port) in nodes for offset in range(addresses.PORTS_PER_NODE)
    }

    def take(host: str, wanted: int) -> int:
        choices = itertools.chain(range(wanted, PORT_MAX + 1), range(wanted - 1, 0, -1))
        port = next(port for port in choices if (host, port) not in taken)
        taken.add((host, port))
        return port

    for name, address in nodes:
        host = plain_host(address.host)
        ports = {"http": take(host, address.port + addresses.PORTS_PER_NODE), "kafka": take(host, KAFKA_PORT)}
        plain = min(address.port + PLAIN_PORT - DEFAULT_PORT, PORT_MAX)
        yield name, {**ports, "plain": take(host, plain), "mqtt": take(host, MQTT_PORT)}


def _scalar(text: str) -> str:
    """Text in YAML, in quotes if it could be read as something else."""
    is_plain = re.fullmatch(r"[A-Za-z][\w.:-]*|[0-9]+(\.[0-9]+){3}:[0-9]+", text)
    is_word = text.lower() in ("true", "false", "yes", "no", "on", "off", "null")
    return text if is_plain and not is_word else json.dumps(text)
