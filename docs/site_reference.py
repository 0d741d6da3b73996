"""Writes the site's reference as Markdown: the Python API from the table in api.md, and the commands from click.

The API's pages only list names. mkdocstrings fills in the signatures and docstrings.
"""

from __future__ import annotations

import html
import importlib
import inspect
import re
from collections.abc import Iterator
from pathlib import Path

import click

from zbroker.cli.root import cli

API_TITLES = {
    "producer": "Producers",
    "consumer": "Consumers",
    "admin": "Admin",
    "worker": "Queue workers",
    "table": "Tables",
    "types": "Records and descriptions",
    "streams": "Stream processing",
    "tools": "Queries, backups and Dramatiq",
    "errors": "Exceptions",
    "testing": "Test kit",
}
"""The API's pages, in the order of the navigation."""


def public_names() -> Iterator[tuple[str, str]]:
    """Yields the module and name of everything that api.md declares public."""
    table = (Path(__file__).parent / "reference/api.md").read_text(encoding="utf-8")
    for module, cell in re.findall(r"(?m)^\| `([\w.]+)` \| (.*) \|$", table):
        names = re.findall(r"`(\w+)`", cell)
        if "__all__" in names:
            names = importlib.import_module(module).__all__
        for name in names:
            yield module, name


def api_page_of(module: str, name: str) -> str:
    """Returns the key in `API_TITLES` of the page that documents a name."""
    defined_in = getattr(getattr(importlib.import_module(module), name), "__module__", "")
    if defined_in.endswith((".records", ".messages")) and module == "zbroker":
        return "types"
    for part in (*module.split("."), *defined_in.split(".")):
        if part in API_TITLES:
            return part
    return "tools"


def consumer_members(consumer: type) -> list[str]:
    """Returns a consumer's public members with `poll` first. By default, inherited members would come first."""
    names = [name for base in consumer.__mro__ for name in (*vars(base), *inspect.get_annotations(base))]
    return [name for name in dict.fromkeys(["poll", *names]) if not name.startswith("_")]


def api_pages() -> dict[str, str]:
    """Returns the Markdown of the API's pages, by their paths in the site."""
    pages = {key: f"# {title}\n" for key, title in API_TITLES.items()}
    last_module: dict[str, str] = {}
    # The asyncio classes refer to the others, so they come last.
    for module, name in sorted(public_names(), key=lambda public: public[1].startswith("Async")):
        key = api_page_of(module, name)
        if last_module.get(key) != module:
            pages[key] += f"\nImport the following from `{module}`.\n"
            last_module[key] = module
        pages[key] += f"\n::: {module}.{name}\n"
        if key == "errors":  # every exception would repeat the members of ZBrokerError
            pages[key] += "    options: {inherited_members: false, show_bases: true}\n"
        if name in ("Consumer", "AsyncConsumer"):
            members = consumer_members(getattr(importlib.import_module(module), name))
            pages[key] += f"    options: {{members: {members}, group_by_category: false}}\n"
    return {f"api/{key}.md": text for key, text in pages.items()}


def as_markdown(text: str) -> str:
    """Returns help text as Markdown that shows every character, with flags and backquoted text as code."""
    parts = re.split(r"(`[^`]*`|(?<![\w-])--[a-z][a-z-]*)", " ".join(text.split()))
    for index, part in enumerate(parts):
        if index % 2 == 0:
            parts[index] = re.sub(r"[\\*_\[\]|]", r"\\\g<0>", html.escape(part, quote=False))
        else:
            parts[index] = f"`{part.strip('`')}`"
    return "".join(parts)


def paragraphs(text: str | None) -> Iterator[str]:
    """Yields the paragraphs of a help text. Those that click does not wrap become code blocks."""
    for paragraph in inspect.cleandoc(text or "").split("\n\n"):
        if paragraph.startswith("\b"):
            lines = paragraph.removeprefix("\b\n")
            yield f"```text\n{lines}\n```"
        else:
            yield as_markdown(paragraph)


def command_section(context: click.Context, level: int) -> Iterator[str]:
    """Yields a command's heading, usage, description, options and examples."""
    command = context.command
    yield f"{'#' * level} {context.command_path}"
    yield f"```text\n{context.command_path} {' '.join(command.collect_usage_pieces(context))}\n```"
    yield from paragraphs(command.help)
    records = (option.get_help_record(context) for option in command.params if isinstance(option, click.Option))
    rows = [f"| `{flags}` | {as_markdown(meaning)} |" for flags, meaning in filter(None, records)]
    if rows:
        yield "\n".join(["| option | meaning |", "|---|---|", *rows])
    yield from paragraphs(command.epilog)


def subcommands(context: click.Context) -> Iterator[click.Context]:
    """Yields a context for each command of a group, also for those that its help leaves out."""
    group = context.command
    if not isinstance(group, click.Group):
        return
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if command is not None:
            yield click.Context(command, parent=context, info_name=name, **command.context_settings)


def command_tree(context: click.Context, level: int) -> Iterator[str]:
    """Yields the sections of a command and of all its subcommands."""
    yield from command_section(context, level)
    for child in subcommands(context):
        yield from command_tree(child, level + 1)


def command_pages() -> dict[str, str]:
    """Returns the Markdown of an overview and of a page for each command, by their paths in the site."""
    root = click.Context(cli, info_name="zbroker")
    pages = {}
    rows = ["| command | what it does |", "|---|---|"]
    for child in subcommands(root):
        summary = as_markdown(child.command.get_short_help_str(limit=200))
        rows.append(f"| [{child.info_name}]({child.info_name}.md) | {summary} |")
        pages[f"commands/{child.info_name}.md"] = "\n\n".join(command_tree(child, 1))
    overview = "\n\n".join([*command_section(root, 1), "\n".join(rows)])
    return {"commands/index.md": overview, **pages}
