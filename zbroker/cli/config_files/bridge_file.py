"""The file of `zbroker bridge --config`. Its keys are the command's options, and are read as those are."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from zbroker.bridge.settings import BridgeSettings, OptionError, without_passwords
from zbroker.config import yaml
from zbroker.config.yaml import YamlValue
from zbroker.errors import ConfigError
from zbroker.security.keys import find_key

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
    params = {
        one.opts[0].lstrip("-").replace("-", "_"): one
        for one in ctx.command.params
        if one.name not in ("config", "retry")
    }
    top = yaml.read(file).fields([*SHARED, "bridges"], required=["bridges"], expected="a mapping with `bridges:`")
    listed = top.pop("bridges")
    shared = {**defaults, **_read_options(top, params, ctx)}
    bridges = {}
    times: dict[tuple[str, str], Any] = {}
    for name, (_, entry) in listed.entries("bridges by name").items():
        # The ends come first: in braces, a comma cuts a URL, and the rest of its password would be an unknown key.
        for key, (_, value) in entry.entries(f"the bridge {name!r}").items():
            if key in ("source", "sink"):
                _read(value, params[key], ctx)
        fields = entry.fields(list(params), required=["source", "sink"], expected=f"the bridge {name!r}")
        options = _read_options(fields, params, ctx)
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


def _read_options(
    fields: Mapping[str, YamlValue], params: Mapping[str, click.Parameter], ctx: click.Context
) -> dict[str, Any]:
    options = {str(params[key].name): _read(value, params[key], ctx) for key, value in fields.items()}
    for name in ("key", "to_key"):
        if options.get(name):
            options[name] = os.path.abspath(fields[name].file.parent / os.path.expanduser(options[name]))
            try:
                key_file = find_key(options[name])
            except ConfigError as error:
                fields[name].fail(str(error))
            if name == "key" and key_file is not None and key_file.servers:
                options.setdefault("servers", key_file.servers)
    return options


def _read(value: YamlValue, param: click.Parameter, ctx: click.Context) -> Any:
    def convert(text: str, where: YamlValue) -> Any:
        try:
            return param.type.convert(text, param, ctx)
        except click.BadParameter as problem:
            where.fail(problem.message)

    if getattr(param, "is_flag", False) or (param.name == "upsert" and _is_flag(value)):
        return value.flag()
    takes_list = param.multiple or param.name in ("servers", "to_servers", "upsert")
    items = list(value.elements("a list")) if takes_list and value.describe() == "a list" else [value]
    texts = [item.text("a text or a number") for item in items]
    if param.multiple:
        return tuple(map(convert, texts, items))
    return convert(",".join(texts), value)


def _is_flag(value: YamlValue) -> bool:
    try:
        value.flag()
    except ConfigError:
        return False
    return True
