"""Reads a command's options from the keys of a YAML file, with the command's own types."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import click

from zbroker.errors import ConfigError
from zbroker.node.config.yaml import YamlValue
from zbroker.shared.security.keys import find_key


def params_by_key(ctx: click.Context) -> dict[str, click.Parameter]:
    """Returns a command's arguments and options by their keys in a file, such as `until_end`."""
    return {one.opts[0].lstrip("-").replace("-", "_"): one for one in ctx.command.params}


def read_options(
    fields: Mapping[str, YamlValue], params: Mapping[str, click.Parameter], ctx: click.Context
) -> dict[str, Any]:
    """Returns the values of some keys by their parameters' names. A key file is relative to the YAML file."""
    options = {str(params[key].name): read_option(value, params[key], ctx) for key, value in fields.items()}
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


def read_option(value: YamlValue, param: click.Parameter, ctx: click.Context) -> Any:
    """Returns a value as the command line would give it. Raises `ConfigError`, with the line."""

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
