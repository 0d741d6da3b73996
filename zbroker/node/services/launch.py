"""Builds what a service's process is started with: its command line, its environment and its time zone.

It also lists the files that the process needs, so that the node can check that they answer before a start, and can warn
if other users may write them.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import stat
import sys
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, tzinfo
from pathlib import Path

from zbroker.base.path_probe import unanswered
from zbroker.base.posix_zone import posix_zone
from zbroker.base.service_reports import NAME_VARIABLE, REPORTS_VARIABLE
from zbroker.node.config import Config
from zbroker.node.config.services import ServiceConfig, read_env_file
from zbroker.node.services import references

ZBROKER = (sys.executable, "-P", "-m", "zbroker")
STATE_FOLDER = "app-state"


def command(service: ServiceConfig) -> list[str]:
    """Returns the program and its arguments."""
    return [*ZBROKER, *service.words] if service.is_zbroker else list(service.words)


def state_folder(config: Config) -> Path:
    """Returns the folder in which a node's services keep their local state."""
    return Path(os.environ.get("ZBROKER_STATE_DIR") or config.data / STATE_FOLDER)


def node_environment(config: Config) -> dict[str, str]:
    """Returns the variables that all services of a node get."""
    variables = dict(os.environ)
    folders = os.get_exec_path()
    # So `python3` and `zbroker` are the node's own, even if its virtual environment was not activated.
    if (own := os.path.dirname(sys.executable)) not in folders:
        variables["PATH"] = os.pathsep.join([own, *folders])
    variables["PYTHONUNBUFFERED"] = "1"
    addresses = dict.fromkeys(str(node.address) for node in (config.this_node, *config.cluster.nodes))
    variables["ZBROKER_SERVERS"] = ",".join(addresses)
    # A stream app keeps its state in the home folder otherwise, and the user of a systemd unit has none.
    variables["ZBROKER_STATE_DIR"] = str(state_folder(config))
    return variables


def environment(service: ServiceConfig, shared: Mapping[str, str]) -> dict[str, str]:
    """Returns a service's variables, given those of `node_environment`. Raises `ConfigError` for a wrong `env_file`."""
    variables = dict(shared)
    variables["PWD"] = str(service.folder)
    variables["ZBROKER_KEY"] = str(service.key or "")
    variables[NAME_VARIABLE] = service.name
    if service.needs.reports or service.needs.serves_tls:
        variables[REPORTS_VARIABLE] = "1"
    if service.env_file is not None:
        variables |= read_env_file(service.env_file)
    return variables | dict(service.env)


def needed_files(service: ServiceConfig) -> list[Path]:
    """Returns the paths of a service's key, variables, program and scripts, as far as its entry shows them."""
    return [*filter(None, [service.key]), *_code_files(service)]


def writable_by_others(services: Iterable[ServiceConfig]) -> list[Path]:
    """Returns the files that say what the services run, and that other users may write. It may block."""
    files = dict.fromkeys(file for service in services for file in (service.file, *_code_files(service)))
    silent = unanswered(files)
    return [file for file in files if file not in silent and _is_writable_by_others(file)]


def _code_files(service: ServiceConfig) -> list[Path]:
    values = [word.partition("=")[2] if word.startswith("--") else word for word in service.words]
    settings = [value for value in values if value.endswith((".yaml", ".yml"))]
    files = (service.env_file, service.words[0], *references.of_service(service).files, *settings)
    return [service.folder / file for file in files if file]


def _is_writable_by_others(file: Path) -> bool:
    try:
        found = file.stat()
    except (OSError, ValueError):
        return False
    by_group = found.st_mode & stat.S_IWGRP and found.st_gid != os.getgid()
    return stat.S_ISREG(found.st_mode) and bool(by_group or found.st_mode & stat.S_IWOTH)


def local_zone() -> tzinfo:
    """Returns the machine's time zone, with its rules for summer time if the system has them."""
    from zoneinfo import ZoneInfo

    name = os.environ.get("TZ", "/etc/localtime").removeprefix(":")
    with contextlib.suppress(OSError, ValueError, KeyError):
        if not os.path.isabs(name):
            return ZoneInfo(name)
        return _parse_zone(Path(name).read_bytes())
    with contextlib.suppress(ValueError):
        return posix_zone(name)
    return datetime.now().astimezone().tzinfo or UTC


@functools.lru_cache(maxsize=1)  # zones are compared by identity
def _parse_zone(data: bytes) -> tzinfo:
    from zoneinfo import ZoneInfo

    return ZoneInfo.from_file(io.BytesIO(data))
