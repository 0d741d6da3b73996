"""Reads a node's files into an *outline*: the facts about its configuration that a deployment decides by.

`plan` compares the outlines of the old and the new files to learn whether the node has to restart, and which of its
services have changed. The outline also says which of zbroker's optional *extras* pip has to install.

The files are written to a temporary folder, and loaded by the node's own code, so an invalid configuration is refused
before any machine gets it. Nobody declares which files and extras a service needs. They are guessed from the names and
words in its command and its program, and in doubt a file counts.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import tempfile
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path, PurePosixPath

import msgspec
import yaml

from zbroker.base.encodings import detect_encoding
from zbroker.base.units import Address
from zbroker.errors import ConfigError
from zbroker.node import config
from zbroker.node.config.paths import HOME
from zbroker.node.config.services import ServiceConfig, read_env_file
from zbroker.node.services import fingerprints, references
from zbroker.operations.deploy.model import Contents, DeployError, Files, digest_of
from zbroker.operations.deploy.requirements import REQUIREMENTS
from zbroker.shared.mqtt.routes import Route
from zbroker.shared.security.keys import KeyFile, parse_key

_CONFIGS = ("node.yaml", "cluster.yaml")
_TEXT_SIZE_MAX = 1 << 20
_FOLDER = re.compile(r"""["'](?:\./)?([\w -]+)/?(?=["'])|(?<![\w-])([\w-]+)/[*{$]""")  # "recipes", recipes/*.csv
_URL = re.compile(r"[A-Za-z0-9]+://")
_EXTRAS = {
    "mqtt": r"\bmqtts?://",
    "sql": r"\bsql:\w",
    "parquet": r"\bparquet:\S",
    "s3": r"\bs3://",
    "web": r"\bzbroker[ .](web|console)\b",
    "notify": r"\bzbroker notify\b",
    "kafka": r"\bzbroker kafka\b",
    "query": r"\bzbroker([ .]query| sql| view run)\b",
    "plot": r"\bzbroker query\b.* --plot\b",
    "arrow": r"""\bzbroker consume\b.* --parquet\b|\bframes=["']arrow""",
    "polars": r"""\bframes=["']polars|@\w+\.batches\((?![^)]*frames=)""",
    "celery": r"\bzbroker\.celery\b",
    "dramatiq": r"\bzbroker\.dramatiq\b",
}
"""What reveals the need for each extra, in a service's command or files."""


class Service(msgspec.Struct, frozen=True):
    """A service that a node may run. Paths in the node's folder are relative."""

    process: str
    """A hash of the settings whose change makes a reload restart the service."""
    program: frozenset[str]
    """The files that the command refers to, directly or through other files."""
    inputs: frozenset[str]
    """All files that the service may read, except its key."""
    tls_files: frozenset[str]
    """Those of its inputs that are the certificate and the private key of a server."""
    key: str
    trusted: tuple[str, ...] | None
    """The cluster's public keys in the service's key file; None if that file is not deployed."""
    user: str
    """The user in the key file, or the user that a missing key file is named after."""
    nodes: tuple[str, ...]
    is_app: bool
    is_scheduled: bool
    stop_timeout_s: float
    may_fail_inside: bool
    """Whether it is a bridge that sets records aside, or a file of bridges. Their failures do not end the process."""
    variables: Mapping[str, str]
    urls: frozenset[str]
    """Where it sends notifications, as far as the deployed files show."""


class Outline(msgspec.Struct, frozen=True):
    """The meaning of one node's files."""

    node: str
    address: Address
    data: str
    settings: str
    """A hash of everything that the node reads only when it starts, except its key."""
    tls_files: frozenset[str]
    """The certificates and private keys of its gateways."""
    key: KeyFile | None
    services: Mapping[str, Service]
    extras: frozenset[str]
    cluster_nodes: frozenset[str]
    mqtt_routes: tuple[Route, ...] | None
    """None if the node has no MQTT server."""


def read_nodes(cluster: bytes, file: Path) -> dict[str, Address]:
    """Returns the nodes in the content of a cluster's file."""
    entries = config.yaml.parse(cluster, file).entries("a cluster")
    if "nodes" not in entries:
        raise DeployError(f"{file}: the key 'nodes' is missing")
    return {node.name: node.address for node in config.read_nodes(entries["nodes"][1])}


def read_outline(node: str, files: Files, contents: Contents) -> Outline:
    """Returns the meaning of a node's files. Raises `DeployError` if the node could not start with them."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary, HOME.lstrip("/"), node)
        for name, file in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(contents[file.digest][: _TEXT_SIZE_MAX + 1])
        try:
            return _Reader(temporary, node, files, contents).outline(config.load(folder / "node.yaml"))
        except ConfigError as error:
            raise DeployError(f"{node}: {error.message.replace(f'{folder}{os.sep}', '')}") from None


def outline_if_valid(node: str, files: Files, contents: Contents) -> Outline | None:
    """Returns the meaning of a node's files, or None for wrong files, which the deployment may be repairing."""
    try:
        return read_outline(node, files, contents)
    except DeployError:
        return None


def without_services(files: Files, names: Collection[str], contents: Contents) -> Files:
    """Returns a node's files without the entries of some services."""
    result = dict(files)
    for name in _CONFIGS:
        content = contents[files[name].digest]
        root = yaml.compose(content.decode(detect_encoding(content)), yaml.SafeLoader)
        assert root is not None
        for key, section in root.value:
            if key.value == "services" and any(entry.value in names for entry, _ in _pairs(section)):
                section.value = [pair for pair in section.value if pair[0].value not in names]
                heading = f"# `zbroker cluster deploy` has left out these services: {', '.join(sorted(names))}\n"
                result[name] = contents.add((heading + yaml.serialize(root, allow_unicode=True)).encode())
    return result


def _pairs(section: yaml.Node) -> list[tuple[yaml.Node, yaml.Node]]:
    return section.value if isinstance(section, yaml.MappingNode) else []


def _is_named(file: PurePosixPath, text: str) -> bool:
    has_name = file.name in text and re.search(rf"(?<![\w.-]){re.escape(file.name)}(?![\w-])", text)
    return bool(has_name) or f"./{file.parts[0]}" in text.split()


def _urls(service: ServiceConfig, variables: Mapping[str, str]) -> frozenset[str]:
    """Returns the URLs of `zbroker notify`: its arguments, or else those in its variable."""
    words = [word for option, word in itertools.pairwise(service.words) if option != "--heartbeat"]
    texts = list(filter(_URL.match, words)) or [variables.get("ZBROKER_NOTIFY", "").strip()]
    return frozenset(url for text in texts for url in re.split(rf"[\s,]+(?={_URL.pattern})", text) if url)


def _tls_files(service: ServiceConfig) -> list[str]:
    """Returns the files that follow `--tls-cert` and `--tls-key` in the command of a server."""
    words = [part for word in service.words for part in (word.split("=", 1) if word.startswith("--") else [word])]
    files = [word for option, word in itertools.pairwise(words) if option in ("--tls-cert", "--tls-key")]
    return files if service.needs.serves_tls else []


def _code(content: bytes) -> str:
    """Returns a file's text without docstrings and comment lines, which often mention unrelated files."""
    return re.sub(r'(?m)^[ \t]*(#.*|"""[\s\S]*?""")', "", content[:_TEXT_SIZE_MAX].decode(errors="replace"))


class _Reader:
    """Translates a configuration that was loaded below a temporary root folder."""

    def __init__(self, root: str, node: str, files: Files, contents: Contents) -> None:
        self._root = root
        self._home = f"{HOME}/{node}/"
        self._files = files
        self._contents = contents

    def outline(self, loaded: config.Config) -> Outline:
        key = self._key(loaded.cluster.key)
        if loaded.cluster.key and not (key and key.is_cluster_key):
            raise ConfigError(
                f"{self._path(loaded.cluster.key)} must be the cluster's key; put that file into shared/. A git clone "
                "lacks all keys and env files, so copy those from the folder that was deployed last"
            )
        servers = [server for server in (loaded.kafka, loaded.mqtt) if server is not None]
        tls = [self._path(file) for server in servers for file in (server.tls_cert, server.tls_key)]
        programs = {each.name: self._program(each) for each in loaded.services}
        claimed = {*_CONFIGS, REQUIREMENTS, *tls}.union(*programs.values())
        claimed |= {self._path(path) for each in loaded.services for path in (each.key, each.env_file)}
        unclaimed = {path for path in self._files.keys() - claimed if not path.endswith((".key", ".md"))}
        here = [each for each in loaded.services if loaded.node in each.nodes]
        texts = [self._text(each, programs[each.name]) for each in here]
        extras = {extra for extra, sign in _EXTRAS.items() for text in texts if re.search(sign, text)}
        settings = msgspec.structs.replace(loaded, services=(), warning="")
        return Outline(
            node=loaded.node,
            address=loaded.this_node.address,
            data=self._path(loaded.data),
            settings=self._digest(settings),
            tls_files=frozenset(filter(None, tls)),
            key=key,
            services={each.name: self._service(each, programs[each.name], unclaimed) for each in here},
            extras=frozenset(extras | ({"kafka"} if loaded.kafka else set())),
            cluster_nodes=frozenset(each.name for each in loaded.cluster.nodes),
            mqtt_routes=None if loaded.mqtt is None else loaded.mqtt.routes,
        )

    def _program(self, service: ServiceConfig) -> frozenset[str]:
        """Returns the files that a node counts as a service's program, and the files that these name.

        A needless restart does less harm than a missed restart. So a name counts in every folder, also a data file's.
        """
        home, paths = Path(self._root + self._home), self._files.keys() - set(_CONFIGS)
        folders = sorted({str(home / parent) for path in paths for parent in Path(path).parents})
        entry = references.of_service(service)._replace(folders=folders)
        found = {os.path.normpath(file) for file in entry.files if not os.path.isabs(file)}
        while True:
            searched = fingerprints.program_files(home, entry._replace(files=sorted(found)))
            found = paths & found.union(self._path(os.path.normpath(path)) for path, _ in searched)
            text = self._text(service, found)
            if not (named := {path for path in paths - found if _is_named(PurePosixPath(path), text)}):
                return frozenset(found)
            found |= named

    def _service(self, service: ServiceConfig, program: frozenset[str], unclaimed: set[str]) -> Service:
        program -= {self._path(service.key)}
        inputs = program | {self._path(service.env_file)}
        if service.needs.runs_own_code:
            inputs |= unclaimed
        text = self._text(service, program)
        folders = {quoted or listed for quoted, listed in _FOLDER.findall(text)}
        inputs |= {path for path in self._files if not folders.isdisjoint(path.split("/")[:-1])}
        key = self._key(service.key)
        variables = self._variables(service)
        return Service(
            process=self._digest(service.process),
            program=program,
            inputs=inputs,
            tls_files=frozenset(self._path(os.path.normpath(service.folder / file)) for file in _tls_files(service)),
            key=self._path(service.key),
            trusted=key.cluster if key else None,
            user=key.user if key else PurePosixPath(self._path(service.key)).stem,
            nodes=service.nodes,
            is_app=service.needs.is_app,
            is_scheduled=bool(service.schedule),
            stop_timeout_s=service.stop_timeout / 1000,
            may_fail_inside=service.needs.reports
            and not service.needs.is_notifier
            and bool(re.search("errors[-_]to|--config|sql:", text)),
            variables=variables,
            urls=_urls(service, variables) if service.needs.is_notifier else frozenset(),
        )

    def _variables(self, service: ServiceConfig) -> dict[str, str]:
        variables = {}
        if (path := self._path(service.env_file)) in self._files:
            with contextlib.suppress(ConfigError):  # the check on the machine names the line
                variables = read_env_file(Path(self._root + self._home, path))
        return variables | dict(service.env)

    def _text(self, service: ServiceConfig, program: Iterable[str]) -> str:
        command = " ".join([*["zbroker"] * service.is_zbroker, *service.words, *dict(service.env).values()])
        return "\n".join([command, *(_code(self._contents[self._files[path].digest]) for path in program)])

    def _key(self, path: Path | None) -> KeyFile | None:
        file = self._files.get(self._path(path))
        try:
            return parse_key(self._contents[file.digest]) if file else None
        except ConfigError as error:
            raise ConfigError(f"{self._path(path)}: {error.message}") from None

    def _path(self, path: Path | str | None) -> str:
        return str(path or "").removeprefix(self._root).removeprefix(self._home)

    def _digest(self, value: object) -> str:
        return digest_of(repr(value).replace(self._root, ""))
