"""Reads the YAML file of `zbroker view run --config`, which defines several views by their topics.

A view's keys are the command's options, such as `time_zone` for `--time-zone`. The command's own types convert them, so
that both accept the same values. One worker runs all views of the file, so its options stand only at the top.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from zbroker.cli.config_files.options import params_by_key, read_option, read_options
from zbroker.data.views.definition import Definition
from zbroker.data.views.rules import check_options
from zbroker.errors import InvalidRequest
from zbroker.node.config import yaml

if TYPE_CHECKING:
    from zbroker.data.views.worker import Settings

OF_WORKER = ("servers", "key", "timeout", "memory", "until_end", "wait_for_cluster")
"""The options that hold for all views, since the views share their copies of topics."""
DEFAULTS = ("time_zone", "archive", "every")
"""The options that may stand both at the top and in a view."""

_QUOTED_OR_COMMENT = re.compile(
    r"""(\b[eE]'(?:\\.|[^'\\])*'|'[^']*'|"[^"]*"|(\$\w*\$).*?\2|/\*.*?\*/)|--[^\n]*""", re.DOTALL
)


def read_views(file: Path, ctx: click.Context, given: Mapping[str, Any]) -> tuple[dict[str, Definition], Settings]:
    """Returns a file's views by their topics, and the worker's settings. Raises `ConfigError`, with the line.

    Args:
        given: the options of the command line.
    """
    params = params_by_key(ctx)
    top = yaml.read(file).fields(
        [*OF_WORKER, *DEFAULTS, "views"], required=["views"], expected="a mapping with `views:`"
    )
    listed = top.pop("views")
    shared = {**given, **read_options(top, params, ctx)}
    own_keys = [key for key in params if key not in (*OF_WORKER, "config", "topic")]
    definitions = {}
    for name, (key, entry) in listed.entries("views by their topics").items():
        read_option(key, params["topic"], ctx)
        fields = entry.fields(own_keys, required=["sql"], expected=f"the view {name!r}")
        try:
            definitions[name] = definition_of(shared | read_options(fields, params, ctx))
        except InvalidRequest as problem:
            key.fail(str(problem))
        _check_comments(fields["sql"])
    if not definitions:
        listed.fail("found no view, expected one such as totals: {sql: 'select count(*) as n from orders'}")
    return definitions, settings_of(shared)


def _check_comments(sql: yaml.YamlValue) -> None:
    """Raises `ConfigError` if YAML has joined some SQL to a line that ends in a comment."""
    joined = sql.text("a query")
    if "--" in joined and _without_comments(joined) != _without_comments(sql.unfolded_text()):
        sql.fail(
            "YAML joins these lines, so a `--` comment would hide the SQL after it; write `sql: |`, which keeps the "
            "lines apart"
        )


def _without_comments(sql: str) -> str:
    """Returns SQL without its `--` comments and its spaces."""
    code = _QUOTED_OR_COMMENT.sub(lambda found: found[1] or "", sql)
    return "".join(code.split())


def definition_of(options: Mapping[str, Any]) -> Definition:
    """Returns the view with some options. Raises `InvalidRequest` if they do not fit together."""
    given = {name: options[name] for name in Definition.__struct_fields__ if options[name]}
    definition = Definition(**given | {"sql": options["sql"].strip()})
    check_options(definition)
    return definition


def settings_of(options: Mapping[str, Any]) -> Settings:
    """Returns the worker's part of some options."""
    from zbroker.data.views.worker import Settings

    return Settings(**{name: options[name] for name in OF_WORKER})
