"""Checks a node's services for `zbroker config check`, without starting them.

A mistake in a service's command would otherwise show only when the node runs it, which for a scheduled service may be
days later. So a `zbroker` command is parsed by its real parser, in the service's folder and environment, and its
settings are checked. Any other program has to exist. What is certain to fail raises `ConfigError` with the line of the
node's file, and what will probably fail is a warning.

A look at a network share that is down may hang. So all paths are probed first, and a service with a path that does not
answer is skipped with a warning. Only `check_app_state` runs the user's code, and only for `--app`.
"""

from __future__ import annotations

import ast
import contextlib
import io
import itertools
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from zbroker.base.path_probe import unanswered
from zbroker.base.tls import server_context
from zbroker.base.units import Address
from zbroker.base.working_folder import working_folder
from zbroker.cli.http_options import ServerCommand
from zbroker.cli.programs import check_program
from zbroker.data.bridge.settings import without_passwords
from zbroker.errors import ConfigError, ZBrokerError
from zbroker.node.config.addresses import PORTS_PER_NODE
from zbroker.node.config.services import SUB_NEEDS_NODE, ServiceConfig
from zbroker.node.services import launch, references
from zbroker.shared.security.keys import read_key

if TYPE_CHECKING:
    from zbroker.node.config import Config

APP_TIMEOUT_S = 120
_SAVED_BY_WINDOWS = re.compile(rb"\xef\xbb\xbf|\xff\xfe|[^\0]*\r\n")
_QUOTED = re.compile(r"""'[^']*'|"[^"]*"|\\.""")
_PIPE = re.compile(r"(?<![|>])\|(?!\||\s*head\b)")
"""Leaves out `| head`, which ends the program before it on purpose."""
_BEFORE_PATH = re.compile(r"^(--[\w-]+=|(\w+:)+)")
"""As in `--config=PATH` and `parquet:PATH`."""


def check_services(config: Config) -> list[str]:
    """Checks the services that this node may run, without starting any. Returns warnings.

    Raises:
        ConfigError: with the line of the mistake.
    """
    here = [service for service in config.services if config.node in service.nodes]
    silent = unanswered(path for service in here for path in _possible_paths(service))
    warnings = []
    answering = list(config.services)
    for service in here:
        if hanging := [path for path in _possible_paths(service) if path in silent]:
            warnings.append(f"service {service.name} is not checked, because {hanging[0]} does not answer")
            answering.remove(service)
        else:
            _check_service(service, config)
            warnings += _windows_scripts(service)
            warnings += _broken_script(service)
            warnings += _hidden_failures(service)
    return warnings + [
        f"other users may write {file}, and so run commands as the node's user; take that right away with `chmod go-w`"
        for file in launch.writable_by_others(answering)
    ]


def check_app_state(config: Config, name: str) -> None:
    """Runs a service's `app run` with `--check`, in the service's folder and environment. Raises `ConfigError`."""
    apps = {each.name: each for each in config.services if config.node in each.nodes and each.needs.is_app}
    if name not in apps:
        raise ConfigError(
            f"--app: {config.node} has no service {name!r} with `zbroker: app run`; it has: {', '.join(apps) or 'none'}"
        )
    service = apps[name]
    command = [*launch.ZBROKER, "app", "run", "--check", *service.words[2:]]
    with _errors_at(service, "zbroker"):
        variables = launch.environment(service, launch.node_environment(config))
        try:
            subprocess.run(
                command, cwd=service.folder, env=variables, stdin=subprocess.DEVNULL, timeout=APP_TIMEOUT_S, check=True
            )
        except subprocess.CalledProcessError:
            raise ConfigError("the app has not passed its check; the reason is above") from None
        except subprocess.TimeoutExpired:
            raise ConfigError(
                f"the app's check has not ended within {APP_TIMEOUT_S} s; see `zbroker cluster status`, and whether "
                "the program waits for something when it is imported"
            ) from None


def _windows_scripts(service: ServiceConfig) -> Iterator[str]:
    """Yields a warning for each script that the system or a shell misreads, because Windows has saved it."""
    for file in dict.fromkeys(launch.needed_files(service)):
        is_program = not service.is_zbroker and file == service.folder / service.words[0]
        if not (is_program or file.suffix == ".sh") or not os.path.isfile(file):
            continue
        with contextlib.suppress(OSError), file.open("rb") as script:
            if _SAVED_BY_WINDOWS.match(script.readline(1024)):
                yield (
                    f"service {service.name} will probably fail, because {file} has CRLF line endings or a byte order "
                    "mark; save it as plain UTF-8 with LF"
                )


def _broken_script(service: ServiceConfig) -> Iterator[str]:
    """Yields a warning if the script is missing or no valid Python. A scheduled service would show that much later."""
    command = references.own_command(service)
    script = references.script_of(command)
    file = service.folder / script
    failure = f"service {service.name} will probably fail, because {file}"
    if not os.path.exists(file) and not shutil.which(script):
        yield f"{failure} does not exist"
    elif file.suffix == ".py" and os.path.isfile(file) and command[0] in ("python", "python3"):  # the node's Python
        try:
            ast.parse(file.read_bytes(), file)
        except SyntaxError as error:
            yield f"{failure} has a syntax error in line {error.lineno}"
        except (OSError, ValueError):
            yield f"{failure} cannot be read as Python"


def _hidden_failures(service: ServiceConfig) -> Iterator[str]:
    """Yields a warning for a scheduled pipe. Only the shell learns how the pipe's first programs have ended."""
    command = references.own_command(service)
    if not service.schedule or not any(map(references.SHELL.fullmatch, command)):
        return
    code = _QUOTED.sub("", references.inline_code(command))
    if _PIPE.search(code) and not re.search("pipefail|PIPESTATUS", " ".join(command)):
        yield (
            f"a run of service {service.name} counts as a success even if a program before a | fails; write "
            "`[bash, -o, pipefail, -c, '…']`"
        )


def _possible_paths(service: ServiceConfig) -> list[Path]:
    """Returns the paths that the check may touch. Any argument of a `zbroker` command may be a path."""
    words = dict(service.env).get("PATH", "").split(os.pathsep)
    if service.is_zbroker:
        words += [_BEFORE_PATH.sub("", word) for word in service.words]
    return [service.folder, *launch.needed_files(service), *(service.folder / word for word in words)]


def _check_service(service: ServiceConfig, config: Config) -> None:
    with _errors_at(service, "folder"):
        if not service.folder.is_dir():
            raise ConfigError(f"there is no folder {service.folder}")
    with _errors_at(service, "key"):
        if service.key is not None:
            read_key(service.key)
    with _errors_at(service, "env_file"):
        variables = launch.environment(service, launch.node_environment(config))
    key = "zbroker" if service.is_zbroker else "command"
    with _errors_at(service, key), working_folder(service.folder), _environment(variables):
        if service.is_zbroker:
            _parse(service, config)
        elif re.match(r"\w+=", service.words[0]) and not shutil.which(service.words[0]):
            raise ConfigError("the command begins with a variable, and no shell runs; move the variable to `env`")
        else:
            check_program(service.words[0])


@contextlib.contextmanager
def _errors_at(service: ServiceConfig, key: str) -> Iterator[None]:
    try:
        yield
    except (click.ClickException, ZBrokerError, OSError, UnicodeEncodeError) as error:
        problem = error.format_message() if isinstance(error, click.ClickException) else str(error)
        location = service.locations.get(key, service.file)
        sentence = " ".join(without_passwords(problem).split())
        raise ConfigError(f"{location}: service {service.name}: {sentence}", file=str(service.file)) from None


@contextlib.contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    before = dict(os.environ)
    os.environ.update(variables)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


def _parse(service: ServiceConfig, config: Config) -> None:
    """Lets each command on the way parse its words, and runs none."""
    ctx = click.get_current_context().find_root()
    command = ctx.command
    words: Sequence[str] = service.words
    with contextlib.ExitStack() as stack:
        while isinstance(command, click.Group):
            if not words or words[0].startswith("-"):
                raise click.UsageError(f"expected a command: {', '.join(command.list_commands(ctx))}")
            name, found, words = command.resolve_command(ctx, list(words))
            assert found is not None
            command = found
            if isinstance(command, click.Group):
                ctx = click.Context(command, ctx, name)
        try:
            with contextlib.redirect_stdout(io.StringIO()):
                ctx = stack.enter_context(command.make_context(name, list(words), ctx))
        except click.exceptions.Exit:
            raise click.UsageError("with --help, the command would end at once") from None
        if isinstance(command, ServerCommand):
            _check_server(command, ctx)
            _check_port(ctx.params["listen"], config)
        elif program := ctx.params.get("command"):  # of `work` and `table lock`
            check_program(program[0])
        elif name == "bridge":
            _check_bridges(service, ctx)
        elif service.words[:2] == ("view", "run"):
            _check_views(ctx)
        elif service.needs.is_app:  # importing the app would run its code
            for file in itertools.filterfalse(os.path.isfile, references.of_service(service).files):
                raise ConfigError(f"there is no file {Path(file).absolute()}")
        elif name == "notify":
            _check_notify(ctx.params)
        if service.needs.serves_tls:  # a running server would keep its former certificate, and fail at its next start
            server_context(ctx.params["tls_cert"] or "", ctx.params["tls_key"] or "")


def _check_bridges(service: ServiceConfig, ctx: click.Context) -> None:
    from zbroker.cli.commands.bridge import read_settings

    options = dict(ctx.params)
    bridges = read_settings(ctx, options.pop("config"), options)
    if service.one_of and any(settings.source.kind == "sub" for settings in bridges.values()):
        raise ConfigError(SUB_NEEDS_NODE)


def _check_views(ctx: click.Context) -> None:
    """Checks the options and the SQL's syntax. Its names need the cluster."""
    from zbroker.cli.commands.view import read_views
    from zbroker.data.queries.query import check_extra

    check_extra()
    import duckdb

    from zbroker.data.queries.names import check_syntax

    definitions, _ = read_views(ctx, ctx.params)
    with duckdb.connect() as connection:
        for definition in definitions.values():
            check_syntax(connection, definition.sql)


def _check_notify(options: Mapping[str, Any]) -> None:
    """Tries the URLs too, since nobody would hear that this service fails."""
    from zbroker.cli.commands.notify import check_options

    check_options(
        options["urls"],
        options["silent"],
        options["topics"],
        options["group"],
        options["heartbeat"],
        views=options["views"],
        test=options["test"],
    )


def _check_server(command: ServerCommand, ctx: click.Context) -> None:
    """Checks the options of `web`, `sql` or `console`, and looks for their files. No port is opened."""
    options = ctx.params
    for file in (options["tls_cert"], options["tls_key"]):
        if file and not Path(file).is_file():
            raise ConfigError(f"there is no file {Path(file).absolute()}")
    command.check(ctx)


def _check_port(listen: Address, config: Config) -> None:
    """Refuses the port of a node on this machine. A server that started first would keep that node from starting."""
    for node, taken in _node_listeners(config):
        hosts = {host.replace("localhost", "127.0.0.1") for host in (listen.host, taken.host)}
        if listen.port == taken.port and (len(hosts) == 1 or "0.0.0.0" in hosts):
            raise ConfigError(
                f"found port {listen.port}, which {node} needs for itself; choose another port with --listen"
            )


def _node_listeners(config: Config) -> Iterator[tuple[str, Address]]:
    """Yields the name and each listening address of the nodes on this machine, as far as one node's file tells."""
    here = config.this_node.address.host
    for node in config.cluster.nodes:
        if node.address.host == here:
            for port in range(node.address.port, node.address.port + PORTS_PER_NODE):
                yield node.name, Address(node.listen or here, port)
    kafka = None if config.kafka is None else config.kafka.listen
    mqtt = [] if config.mqtt is None else config.mqtt.addresses
    for address in filter(None, (config.http, kafka, config.plain, *mqtt)):
        yield config.node, address
