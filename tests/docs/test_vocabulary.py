"""Every error code, field, setting, event, class, command and flag that the prose has in backquotes exists.

A page is compared with what its readers can use. A private name of the source does not count on a page for users, and
only names on the wire count in the protocol, so a renaming that hits the prose is noticed.
"""

from __future__ import annotations

import ast
import builtins
import dis
import importlib
import inspect
import re
import tomllib
from collections.abc import Iterator
from functools import cache
from keyword import kwlist
from pathlib import Path
from typing import NamedTuple

import click
import msgspec
import pytest

from zbroker import errors
from zbroker.cli.root import cli
from zbroker.core.metadata.health.checks import CLUSTER_CHECKS, NODE_CHECKS
from zbroker.gateways.kafka.errors import Code
from zbroker.gateways.mqtt import snapshot
from zbroker.protocol import batch, messages
from zbroker.shared import topics
from zbroker.shared.kafka import metrics as kafka_metrics

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", ROOT / "CONTRIBUTING.md", ROOT / "examples/README.md"]
PAGES += sorted(ROOT.glob("docs/**/*.md"))
ON_THE_SOURCE = {
    "CONTRIBUTING.md",
    "architecture.md",
    "benchmarks.md",
    "glossary.md",
    "packs.md",
    "panels.md",
    "performance.md",
    "replication.md",
    "test-suite.md",
    "testing.md",
}

NOT_OURS = re.compile(r"<!-- not ours: (.*?) -->")
"""A page's comment with the names of other programs, and the variables of its own examples."""

NOT_PROSE = re.compile(r"(?ms)^ *```.*?^ *```|<!-- (?:generated|measured):.*?<!-- end -->|<!--.*?-->")
SPAN = re.compile(r"`([^`]+)`")
NAME = re.compile(r"[@.]?((?:\w+\.)*[A-Za-z_]\w*)(?:$|\(|\[|=|:(?: |$)|\{)")
INNER = re.compile(r"(?<![\w.])(\w+)=|\[\"(\w+)\"\]")
COMMIT = re.compile(r"(?=.*\d)[0-9a-f]{7,8}$")
FILE = re.compile(r".*\.(?:py|md|ya?ml|json|m?js|key|pem|toml|cfg|ini|held|sh|txt)$")
IDENTIFIER_FIELDS = frozenset({"name", "id", "attr", "arg"})


def spans(text: str) -> list[str]:
    return [" ".join(span.split()) for span in SPAN.findall(NOT_PROSE.sub("", text))]


def names_in(span: str, whole: frozenset[str]) -> set[str]:
    """`fsync: always`, `App(name, late=…)`, `details["reason"]` and `Admin.events()` all begin with a name.

    A dotted name that is not among the `whole` ones is checked part by part.
    """
    found = NAME.match(span)
    if not found or FILE.match(span) or COMMIT.match(span):
        return set()
    names = {found[1]} if found[1] in whole else set(found[1].split("."))
    names |= {keyword or key for keyword, key in INNER.findall(span)}
    return names | set(re.findall(r"^\w+: ([a-z_]+)$", span))


class Names(NamedTuple):
    """What one source file names."""

    literals: set[str]
    details: set[str]
    identifiers: set[str]


@cache
def names_of(path: Path) -> Names:
    """Returns a file's names. Its syntax tree is not kept, since all trees together take hundreds of megabytes."""
    names = Names(set(), set(), set())
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Constant):
            if isinstance(node.value, str) and node.value.replace(".", "_").isidentifier():
                names.literals.add(node.value)
        elif isinstance(node, ast.Call):
            if sets_details(node.func):
                names.details.update(keyword.arg for keyword in node.keywords)
        else:
            for field in IDENTIFIER_FIELDS.intersection(node._fields):
                names.identifiers.add(getattr(node, field))
    return names


def files(*patterns: str) -> list[Names]:
    return [names_of(path) for pattern in patterns for path in ROOT.glob(pattern)]


def literals(*patterns: str) -> set[str]:
    """Strings that are one name: keys of files, events, metrics, kinds, reasons."""
    return {name for file in files(*patterns) for name in file.literals}


def sets_details(function: ast.expr) -> bool:
    if isinstance(function, ast.Attribute):
        return function.attr == "update" and getattr(function.value, "attr", "") == "details"
    return isinstance(function, ast.Name) and function.id in vars(errors)


def details() -> set[str]:
    """The keys of errors' `details`, which are the keywords with which errors are made or updated."""
    return {name for file in files("zbroker/**/*.py") for name in file.details}


@cache
def on_the_wire() -> frozenset[str]:
    names = {*errors.ERRORS_BY_CODE, *topics.SETTINGS, *(check.code for check in (*CLUSTER_CHECKS, *NODE_CHECKS))}
    names |= {"op", *details(), *re.findall(r"(?m)^\d+ +\w+ +(\w+)", batch.__doc__)}
    names |= literals("zbroker/protocol/messages.py", "zbroker/errors.py", "zbroker/shared/topics.py")
    for kind in vars(messages).values():
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            names |= {kind.__name__, *kind.__struct_encode_fields__}
    return frozenset(names)


def public_names() -> dict[str, list[str]]:
    """The table of docs/reference/api.md: the names that it offers, by module."""
    found = {}
    for module, cell in re.findall(
        r"(?m)^\| `([\w.]+)` \| (.*) \|$", (ROOT / "docs/reference/api.md").read_text("utf-8")
    ):
        named = re.findall(r"`(\w+)`", cell)
        found[module] = importlib.import_module(module).__all__ if "__all__" in named else named
    return found


def with_members(thing: object) -> Iterator[str]:
    """Its public attributes, and its own and its methods' arguments."""
    members = [name for name in dir(thing) if not name.startswith("_")] if isinstance(thing, type) else []
    yield from members
    for base in getattr(thing, "__mro__", ()):
        yield from inspect.get_annotations(base)
    for function in (thing, getattr(thing, "__init__", None), *(getattr(thing, name) for name in members)):
        if inspect.isfunction(function):
            stored = (step.argval for step in dis.get_instructions(function) if step.opname == "STORE_ATTR")
            yield from (name for name in stored if not name.startswith("_"))
            yield from inspect.signature(function).parameters


@cache
def for_users() -> frozenset[str]:
    names = {*on_the_wire(), *dir(builtins), *kwlist, "__all__", *literals("zbroker/**/*.py")}
    names |= {f"zbroker_{name}" for name in literals("zbroker/node/monitoring/metrics.py")}
    names |= {f"zbroker_kafka_{name}" for name in kafka_metrics.METRICS}
    names |= set(tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["optional-dependencies"])
    names |= {f"ZBROKER_JOB_{name.upper()}" for name in literals("zbroker/cli/commands/work.py")}
    names |= set(Code.__members__)
    names |= {key.decode() for name, key in vars(snapshot).items() if name.endswith("_KEY")}
    for module, offered in public_names().items():
        names |= {*module.split("."), *offered}
        for name in offered:
            names |= set(with_members(getattr(importlib.import_module(module), name)))
    for words in flags_by_command():
        names |= set(words)
    return frozenset(names)


@cache
def in_the_source() -> frozenset[str]:
    folders = ("zbroker/**/*.py", "bench/**/*.py", "tests/support/*.py", "tests/simulation/*.py", "tests/conftest.py")
    names = {*for_users(), *literals(*folders)}
    for folder in folders:
        names |= {name for path in ROOT.glob(folder) for name in (path.stem, path.parent.name)}
    for file in files(*folders):
        names |= file.identifiers
    return frozenset(names)


def commands(command: click.Command = cli, words: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], set[str]]]:
    """Each command's words and flags."""
    yield words, {"--help", *(flag for option in command.params for flag in (*option.opts, *option.secondary_opts))}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), (*words, name))


@cache
def flags_by_command() -> dict[tuple[str, ...], set[str]]:
    return dict(commands())


def is_command(span: str) -> bool:
    """Whether `zbroker topic move sales --wait` names a command, and only flags that it has."""
    known = flags_by_command()
    typed = span.split()[1:]
    words = max((words for words in known if tuple(typed[: len(words)]) == words), key=len)
    rest = typed[len(words) :]
    is_group = any(other[:-1] == words for other in known if other)
    if is_group and rest and re.fullmatch(r"[a-z][a-z-]*", rest[0]):
        return False
    return set(re.findall(r"(?<![\w-])--[a-z-]+", " ".join(rest))) <= known[words]


def unknown_in(page: str, text: str) -> list[str]:
    known = on_the_wire() if page == "protocol.md" else in_the_source() if page in ON_THE_SOURCE else for_users()
    known |= set(" ".join(NOT_OURS.findall(text)).split())
    flags = set().union(*flags_by_command().values())
    unknown = set()
    for span in spans(text):
        if span.startswith("zbroker "):
            unknown |= set() if is_command(span) else {span}
        elif span.startswith("--") and page not in ON_THE_SOURCE:
            unknown |= set(re.findall(r"--[a-z-]+", span)) - flags
        elif not span.startswith(("test_", "zbroker_app_", "zbroker_partition_")):  # other tests look for these
            unknown |= names_in(span, known) - known
    return sorted(unknown)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_what_the_prose_names_exists(page: Path) -> None:
    assert unknown_in(page.name, page.read_text(encoding="utf-8")) == []


@pytest.mark.parametrize(
    ("page", "right", "wrong", "found"),
    [
        ("protocol.md", "too_large", "record_too_large", "record_too_large"),
        ("protocol.md", "max_frame_bytes", "frame_max", "frame_max"),
        ("protocol.md", "max_in_flight", "in_flight_max", "in_flight_max"),
        ("protocol.md", "max_wait", "linger_ms", "linger_ms"),
        ("monitoring.md", "node_fenced", "no_majority", "no_majority"),
        ("topics.md", "fsync: always", "fsync: sometimes", "sometimes"),
        ("clients.md", "Producer(linger_ms=0)", "Producer(linger_time=0)", "linger_time"),
        ("clients.md", 'details["accepted"]', 'details["taken_in"]', "taken_in"),
        ("clients.md", "BufferFull", "DirectSender", "DirectSender"),
        ("cluster.md", "zbroker topic move t --wait", "zbroker topic move t --watch", "zbroker topic move t --watch"),
        ("cluster.md", "zbroker cluster drain n", "zbroker cluster empty n", "zbroker cluster empty n"),
        ("cluster.md", "--undo", "--redo", "--redo"),
        ("architecture.md", "Leader.commit_ahead", "Leader.commit_before", "commit_before"),
    ],
)
def test_a_wrong_name_is_found(page: str, right: str, wrong: str, found: str) -> None:
    assert unknown_in(page, f"See `{right}`.") == []
    assert unknown_in(page, f"See `{wrong}`.") == [found]
