"""Reads the YAML file of `zbroker bridge --config`, which defines several bridges by name.

A bridge's keys are the command's options, such as `until_end` for `--until-end`. The command's own types convert them,
so that both accept the same values. The `SHARED` options may also stand at the top of the file or on the command line,
and the most specific value wins. An error names its line, and hides the passwords in URLs.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from zbroker.cli.config_files.options import params_by_key, read_option, read_options
from zbroker.data.bridge.settings import BridgeSettings, OptionError, without_passwords
from zbroker.errors import ConfigError
from zbroker.node.config import yaml

SHARED = ("servers", "key", "timeout")
"""The options that can hold for all bridges."""


def read_bridges(file: Path, ctx: click.Context, defaults: Mapping[str, Any]) -> dict[str, BridgeSettings]:
    """The bridges of a file, by name. Raises `ConfigError`, with the line.

    Args:
        defaults: the `SHARED` options of the command line.
    """
    try:
        return _read_bridges(file, ctx, defaults)
    except ConfigError as error:
        raise ConfigError(without_passwords(str(error)), file=str(file)) from None


def _read_bridges(file: Path, ctx: click.Context, defaults: Mapping[str, Any]) -> dict[str, BridgeSettings]:
    params = {key: one for key, one in params_by_key(ctx).items() if one.name not in ("config", "retry")}
    top = yaml.read(file).fields([*SHARED, "bridges"], required=["bridges"], expected="a mapping with `bridges:`")
    listed = top.pop("bridges")
    shared = {**defaults, **read_options(top, params, ctx)}
    bridges = {}
    times: dict[tuple[str, str], Any] = {}
    for name, (_, entry) in listed.entries("bridges by name").items():
        # The ends come first: in braces, a comma cuts a URL, and the rest of its password would be an unknown key.
        for key, (_, value) in entry.entries(f"the bridge {name!r}").items():
            if key in ("source", "sink"):
                read_option(value, params[key], ctx)
        fields = entry.fields(list(params), required=["source", "sink"], expected=f"the bridge {name!r}")
        options = read_options(fields, params, ctx)
        for key in fields.keys() & {"from", "until"}:  # -1h is one moment for all, so that they share their clock
            option = str(params[key].name)
            options[option] = times.setdefault((key, fields[key].text("a time")), options[option])
        try:
            bridges[name] = BridgeSettings(**shared | options)
        except OptionError as problem:
            fields.get("from" if problem.option == "start" else problem.option, entry).fail(str(problem))
    if not bridges:
        listed.fail(
            "found no bridge, expected one such as daq: {source: 'sub:tcp://127.0.0.1:5556', sink: 'topic:daq'}"
        )
    return bridges
