"""Reads a schema file, and refuses what JSON's or YAML's parser would silently misread."""

from __future__ import annotations

import contextlib
import json
import re
import sys
from collections.abc import Iterable
from typing import Any, ClassVar, NoReturn

import yaml

from zbroker.base.encodings import detect_encoding
from zbroker.base.text import format_count
from zbroker.node.config.yaml_loader import Loader
from zbroker.shared.schemas import PROTOC

FILE_BYTES_MAX = 1 << 20
DESCRIPTOR_FILE_BYTES_MAX = 16 << 20
"""A descriptor set may have a whole company's types, with their comments. A topic keeps only those that it needs."""

_DESCRIPTOR_SET = re.compile(rb"\n[\x80-\xff]{0,3}[\0-\x7f]\n.[ -~]+\.proto[\x12\x1a\x22\x2a]", re.DOTALL)
"""The beginning of a set: the length and the name of its first file, and the tag of that file's next field."""
_TAG = "tag:yaml.org,2002:"
_SCALARS = {
    "null": "~|null|Null|NULL|",
    "bool": "true|True|TRUE|false|False|FALSE",
    "int": "[-+]?(0|[1-9][0-9]*)|0x[0-9a-fA-F]+",
    "float": r"[-+]?(([0-9]+\.[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?|[0-9]+[eE][-+]?[0-9]+)",
    "merge": "<<",
}


class _SchemaLoader(Loader):
    """Reads scalars much as JSON does. In YAML 1.1, `on` is true, `010` is 8, `1:30` is 90, and `1e3` is text."""

    yaml_implicit_resolvers: ClassVar[dict[Any, Any]] = {  # type: ignore[misc]
        None: [(_TAG + name, re.compile(f"(?:{pattern})$")) for name, pattern in _SCALARS.items()]
    }

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        node = super().compose_mapping_node(anchor)
        _check_unique(str(key.value) for key, _ in node.value if isinstance(key, yaml.ScalarNode))
        for key, _ in node.value:
            if key.tag != _TAG + "merge" and isinstance(key, yaml.ScalarNode):
                key.tag = _TAG + "str"  # JSON has no other keys
        return node


def read_descriptor_set(name: str) -> bytes:
    """Returns the bytes of a file, or of standard input for `-`. Raises `ValueError`."""
    return _read_file(name, DESCRIPTOR_FILE_BYTES_MAX)


def _read_file(name: str, limit: int) -> bytes:
    try:
        with contextlib.nullcontext(sys.stdin.buffer) if name == "-" else open(name, "rb") as file:
            data = file.read(limit + 1)
    except OSError as error:
        raise ValueError(f"{name} cannot be read: {error.strerror}") from None
    if len(data) > limit:
        raise ValueError(f"{name} has more than {format_count(limit, 'byte')}; is it a schema?")
    return data


def read_schema(name: str) -> dict[str, Any]:
    """Returns the JSON Schema in a file, or in standard input for `-`. Raises `ValueError`."""
    data = _read_file(name, FILE_BYTES_MAX)
    if name.endswith(".proto") or _DESCRIPTOR_SET.match(data):
        raise ValueError(
            f"{name} is for Protobuf, and no JSON Schema; use the descriptor set from `{PROTOC}` with "
            "--encoding protobuf, or with `schema_encoding: protobuf` in YAML"
        )
    try:
        text = data.decode(detect_encoding(data)).removeprefix("\ufeff")
        document = parse_schema(text, is_json=name.endswith(".json"))
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{name} cannot be read: {' '.join(str(error).split())}") from None
    if not isinstance(document, dict):
        raise ValueError(f'{name} has no schema; expected an object such as {{"type": "object"}}')
    return document


def parse_schema(text: str, *, is_json: bool) -> Any:
    """Returns the document in a text that is JSON, or else YAML. Raises `ValueError`."""
    try:
        return json.loads(text, object_pairs_hook=_object_of, parse_constant=_refuse_constant)
    except json.JSONDecodeError:
        if is_json:
            raise
    try:
        return yaml.load(text, _SchemaLoader)
    except yaml.YAMLError as error:
        raise ValueError(str(error)) from None


def _object_of(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    _check_unique(name for name, _ in pairs)
    return dict(pairs)


def _check_unique(names: Iterable[str]) -> None:
    seen = set()
    for name in names:
        if name in seen:
            raise ValueError(f"an object has the key {name[:100]!r} twice, and only the last would count; remove one")
        seen.add(name)


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is no number in JSON; leave it out")
