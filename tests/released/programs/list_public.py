"""Prints what the manual offers to programs and scripts in whichever release runs it, a line each: `THING: WORD …`.

A release keeps the promises of another if it has all of that one's things, each with all of its words.
"""

import ast
import importlib
import inspect
import json
import re
from pathlib import Path
from typing import get_type_hints

import click
import yaml
from samples import sample

import zbroker
from zbroker.cli.root import cli
from zbroker.core.metadata.health import checks
from zbroker.node import config
from zbroker.node.config import services
from zbroker.node.monitoring import event_log, http, metrics
from zbroker.shared.kafka import metrics as gateway_metrics
from zbroker.streams.worker import metrics as worker_metrics

PACKAGE = Path(zbroker.__file__).parent
MODULES = {
    "zbroker": None,
    "zbroker.streams": None,
    "zbroker.backup": None,
    "zbroker.celery": "Transport",
    "zbroker.dramatiq": "ZBroker",
    "zbroker.errors": "from_wire error_from_code",
    "zbroker.testing.nodes": "running_node NodeProcess ClusterProcesses free_ports wait_for",
    "zbroker.testing.lan": "LanCluster",
    "zbroker.testing.members": "MemberProcess",
    "zbroker.testing.journals": "Run Journal Duplicate read_journal by_partition missing duplicates taken_over pauses",
    "zbroker.testing.simulator.cluster": "SimulatedCluster",
    "zbroker.testing.simulator.clients": "SimulatedAdmin SimulatedConsumer SimulatedProducer",
    "zbroker.testing.simulator.history": "History check",
    "zbroker.testing.clients": "SimulatedAdmin SimulatedConsumer SimulatedProducer",
    "zbroker.testing.history": "History check",
    "zbroker.formats.row_versions": "newest_versions row_in replaced_in",
}
"""The public names of each module; None: its `__all__`."""
NOT_IN_THE_MANUAL = {"ZBROKER_SERVICE_REPORTS", "ZBROKER_TEST_KEY", "level_of_values"}


def say(thing, words=()):
    print(f"{thing}:", *(word for word in words if word not in NOT_IN_THE_MANUAL))


def arguments(function):
    """For each: its place if it has one, its name if that can be given, and `NAME=` if it can be left out."""
    parameters = [one for one in inspect.signature(function).parameters.values() if one.name not in ("self", "cls")]
    for place, one in enumerate(parameters):
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            yield "*" if one.kind is one.VAR_POSITIONAL else "**"
        elif not one.name.startswith("_"):
            yield from [f"{place}:{one.name}"] * (one.kind is not one.KEYWORD_ONLY)
            yield from [one.name] * (one.kind is not one.POSITIONAL_ONLY)
            yield from [f"{one.name}="] * (one.default is not one.empty)


def list_class(path, kind):
    own = [base for base in kind.__mro__ if base.__module__.startswith("zbroker")]
    if issubclass(kind, zbroker.ZBrokerError) and kind is not zbroker.ZBrokerError:
        say(path, [f"code={kind.code}", *(base.__name__ for base in kind.__mro__[1:-3] if base.__name__[0] != "_")])
        return
    names = {name for base in own for name in vars(base)}
    for base in own:
        if inspect.isfunction(vars(base).get("__init__")) and "__dataclass_fields__" not in vars(base):
            names |= set(re.findall(r"^ +self\.(\w+)(?:: .*)? = ", inspect.getsource(base.__init__), re.M))
    special = ("__enter__", "__aenter__", "__iter__", "__aiter__", "__await__", "__len__", "__getitem__")
    names = sorted(name for name in names if name[0] != "_" or name in special)
    say(path, names)
    say(f"{path}()", arguments(kind))
    for name in names:
        if inspect.isfunction(method := getattr(kind, name, None)) and (words := list(arguments(method))):
            say(f"{path}.{name}()", words)


def list_python():
    for name, public in MODULES.items():
        module = importlib.import_module(name)
        names = module.__all__ if public is None else [one for one in public.split() if hasattr(module, one)]
        if name == "zbroker.errors":
            names += [one for one, value in vars(module).items() if inspect.isclass(value) and hasattr(value, "code")]
        say(name, names)
        for one in names:
            value = getattr(module, one)
            if inspect.isclass(value) and not (name == "zbroker" and issubclass(value, Exception)):
                list_class(f"{name}.{one}", value)
            elif inspect.isfunction(value):
                say(f"{name}.{one}()", arguments(value))
    say("fixtures", re.findall(r"^def (zbroker_\w+)", (PACKAGE / "testing/pytest_plugin.py").read_text(), re.M))


def list_command(path, command):
    words = []
    for place, one in enumerate(one for one in command.params if isinstance(one, click.Argument)):
        words += [f"argument{place}", *(f"{place}={choice}" for choice in getattr(one.type, "choices", ()))]
    for one in command.params:
        if isinstance(one, click.Option) and not one.hidden:
            flags = [*one.opts, *one.secondary_opts]
            words += [*flags, *(f"{flags[0]}={choice}" for choice in getattr(one.type, "choices", ()))]
    say(f"$ {path}", words)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            list_command(f"{path} {name}", command.get_command(context, name))


def list_yaml():
    """Puts an unknown key at each place, and notes which keys the parser has compared it with."""
    item = config.YamlValue
    fields, known = item.fields, []

    def noting(self, names, **options):
        known[:] = names if "unknown" in self.entries("a mapping") else ()
        return fields(self, names, **options)

    item.fields = noting
    for place in ("", "limits", "kafka", "cluster", "cluster.topics", "cluster.nodes.a"):
        file = inner = {"node": "a", "data": "d", "cluster": {"name": "c", "nodes": {"a": {"address": "localhost:7"}}}}
        for key in filter(None, place.split(".")):
            inner = inner.setdefault(key, {})
        inner["unknown"] = 1
        try:
            config.loads(json.dumps(file))
        except zbroker.ZBrokerError:
            assert known, place
            say(f"YAML {place}".strip(), known)
    say("YAML services.a", services.KEYS)


def list_http():
    source = inspect.getsource(http)
    texts = [node.value for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Constant)]
    say("routes of a node", sorted({text for text in texts if re.fullmatch(r"/\w+", str(text))}))
    families = metrics.families
    for family in families(sample(next(iter(get_type_hints(families).values())))):
        say(f"metric {family.samples[0].name}", [family.type, *family.samples[0].labels])
    say("metrics of a worker", worker_metrics.METRICS)
    for name, (_, label) in gateway_metrics.METRICS.items():
        say(f"metric zbroker_kafka_{name}", label.split())


def openapi_words(part, description, followed=()):
    """Yields the parameters, fields, headers, content types and choices in a part of an OpenAPI description."""
    if isinstance(part, list):
        for item in part:
            yield from openapi_words(item, description, followed)
    if not isinstance(part, dict):
        return
    for key, value in part.items():
        if key == "$ref" and value not in followed:
            *_, section, name = value.split("/")
            yield from openapi_words(description["components"][section][name], description, (*followed, value))
        elif key == "in":
            yield f"{value}:{part['name']}"
        elif key == "enum":
            yield from map(str, value)
        elif key == "content":
            yield from value
            yield from openapi_words(value, description, followed)
        elif key in ("properties", "headers"):
            for name, field in value.items():
                yield name
                yield from (f"{name}.{word}" for word in openapi_words(field, description, followed))
        else:
            yield from openapi_words(value, description, followed)


def list_web():
    """Prints the request and each response of every route of `zbroker web`."""
    description = yaml.safe_load(next(PACKAGE.glob("**/web/openapi.yaml")).read_bytes())
    for path, methods in description["paths"].items():
        shared = methods.pop("parameters", [])
        for method, operation in methods.items():
            request = [shared, operation.get("parameters"), operation.get("requestBody")]
            for name, part in {"request": request, **operation["responses"]}.items():
                words = set(openapi_words(part, description))
                say(f"web {method.upper()} {path} {name}", sorted(words))


def list_codes():
    say("events of the log", event_log.EVENTS)
    say("findings", [check.code for check in (*checks.CLUSTER_CHECKS, *checks.NODE_CHECKS)])


list_python()
list_command("zbroker", cli)
list_yaml()
list_http()
list_web()
list_codes()
sources = "".join(path.read_text() for path in PACKAGE.rglob("*.py"))
say("variables", sorted(set(re.findall(r'"(ZBROKER_[A-Z_]+)"', sources))))
