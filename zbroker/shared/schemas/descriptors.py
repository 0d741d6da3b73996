"""Protobuf's descriptor sets: from protoc's file to a topic's schema, and from the schema to a message's type.

Every metadata reply about a topic has its schema. So a schema keeps only the types and extensions that its message
uses, without comments, services and the options of code generators.

Needs the extra `protobuf`. Import this module through `zbroker.shared.schemas.protobuf`, which says so.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError

from zbroker.errors import InvalidSchema
from zbroker.shared.schemas import PROTOC

NAMES_SHOWN = 10

_SOURCE = re.compile(rb"^\s*(syntax\s*=|edition\s*=|message\s+\w+\s*\{)", re.MULTILINE)
_JSON_SCHEMA = re.compile(rb"\A\s*\{|^(type|properties):", re.MULTILINE)


def read_set(data: bytes) -> FileDescriptorSet:
    """Returns the files of a descriptor set, each once and after its imports. Raises `InvalidSchema`."""
    try:
        files = {file.name: file for file in FileDescriptorSet.FromString(data).file}
    except DecodeError:
        files = {}
    if not files or "" in files:
        found = "the source of a .proto file, not a descriptor set" if _SOURCE.search(data) else "no descriptor set"
        other_way = "; a JSON Schema needs the encoding json or msgpack" if _JSON_SCHEMA.search(data) else ""
        raise InvalidSchema(f"this is {found}; make a descriptor set with `{PROTOC}`{other_way}")
    ordered = FileDescriptorSet()

    def add(name: str) -> None:
        if name in waiting:
            waiting.remove(name)
            for imported in files[name].dependency:
                if imported not in files:
                    raise InvalidSchema(
                        f"the descriptor set lacks {imported}, which {name} imports; make the set with `{PROTOC}`"
                    )
                add(imported)
            ordered.file.append(files[name])

    waiting = set(files)
    for name in sorted(files):
        add(name)
    return ordered


def find_message(files: FileDescriptorSet, name: str | None) -> Descriptor:
    """Returns a message's type. The name may lack its package, and is not needed if the set has only one message.

    Raises:
        InvalidSchema: the set is faulty, or the name does not choose one message.
    """
    pool = pool_of(files)
    names = [full for full, message in messages_in(files) if not message.options.map_entry]
    own = [full for full in names if not full.startswith("google.protobuf.")]
    wanted = (name or "").removeprefix(".")
    found = [wanted] if wanted in names else [full for full in own if not wanted or full.endswith(f".{wanted}")]
    if len(found) == 1:
        descriptor: Descriptor = pool.FindMessageTypeByName(found[0])
        return descriptor
    choices = found or own
    if not choices:
        raise InvalidSchema("the descriptor set has no message; give protoc the .proto file that defines the message")
    problem = f"the descriptor set has {'several messages' if found else 'no message'}"
    if wanted:
        problem += f" named {name!r}"
    listed = ", ".join(choices[:NAMES_SHOWN]) + (", …" if len(choices) > NAMES_SHOWN else "")
    raise InvalidSchema(f"{problem}; choose one with --message (message= in Python, schema_message in YAML): {listed}")


def pool_of(files: FileDescriptorSet) -> DescriptorPool:
    """Returns a new pool with a set's types, so that topics can differ in types of one name. Raises `InvalidSchema`."""
    pool = DescriptorPool()
    try:
        for file in files.file:
            pool.AddSerializedFile(file.SerializeToString())
    except (TypeError, KeyError, ValueError) as error:
        raise InvalidSchema(f"the descriptor set is faulty ({error}); make the set with `{PROTOC}`") from None
    return pool


def messages_in(files: FileDescriptorSet) -> Iterator[tuple[str, DescriptorProto]]:
    """Yields the full name and the definition of each message, also of those that are defined inside others."""

    def inside(scope: str, message: DescriptorProto) -> Iterator[tuple[str, DescriptorProto]]:
        name = _full_name(scope, message.name)
        yield name, message
        for nested in message.nested_type:
            yield from inside(name, nested)

    for file in files.file:
        for message in file.message_type:
            yield from inside(file.package, message)


def named_fields(message: Descriptor) -> dict[str, FieldDescriptor]:
    """Returns a message's fields and then its extensions, by the names that readers see.

    An extension that shares its name with a field or another extension gets its number appended: `train_1001`.
    """
    fields = {field.name: field for field in message.fields}
    extensions = sorted(message.file.pool.FindAllExtensions(message), key=lambda extension: extension.number)
    uses = Counter(field.name for field in (*message.fields, *extensions))
    for extension in extensions:
        name = extension.name
        if uses[name] > 1:
            while name in uses:
                name += f"_{extension.number}"
        fields[name] = extension
    return fields


def used_messages(message: Descriptor) -> dict[str, Descriptor]:
    """Returns a message and all messages that can be inside it, by their full names."""
    used: dict[str, Descriptor] = {}
    waiting = [message]
    while waiting:
        current = waiting.pop()
        if current.full_name not in used:
            used[current.full_name] = current
            waiting += [field.message_type for field in named_fields(current).values() if field.message_type]
    return used


def reduced_set(files: FileDescriptorSet, message: Descriptor) -> bytes:
    """Returns a descriptor set with only what it takes to decode a message."""
    messages = used_messages(message)
    fields = [field for each in messages.values() for field in named_fields(each).values()]
    used = set(messages)
    used.update(field.enum_type.full_name for field in fields if field.enum_type)
    used.update(field.full_name for field in fields if field.is_extension)
    extended = {name for name, each in messages.items() if each.file.pool.FindAllExtensions(each)}
    reduced = FileDescriptorSet()
    for file in files.file:
        kept = FileDescriptorProto(name=file.name, package=file.package or None, syntax=file.syntax or None)
        if file.HasField("edition"):
            kept.edition = file.edition
        if file.options.HasField("features"):
            kept.options.features.CopyFrom(file.options.features)
        kept.enum_type.extend(enum for enum in file.enum_type if _full_name(file.package, enum.name) in used)
        for each in file.message_type:
            kept.message_type.extend(_reduced_message(each, file.package, used, extended))
        kept.extension.extend(_used_extensions(file.extension, file.package, used))
        if kept.enum_type or kept.message_type or kept.extension:
            # A type may have come through the public import of a file that is left out.
            kept.dependency.extend(earlier.name for earlier in reduced.file)
            reduced.file.append(kept)
    reduced.DiscardUnknownFields()
    return reduced.SerializeToString(deterministic=True)


def _used_extensions(
    extensions: Iterable[FieldDescriptorProto], scope: str, used: set[str]
) -> list[FieldDescriptorProto]:
    return [extension for extension in extensions if _full_name(scope, extension.name) in used]


def _reduced_message(message: DescriptorProto, scope: str, used: set[str], extended: set[str]) -> list[DescriptorProto]:
    """Returns a message without unused types, or nothing. An unused message stays, empty, around a used type."""
    name = _full_name(scope, message.name)
    kept = DescriptorProto(name=message.name)
    kept.enum_type.extend(enum for enum in message.enum_type if _full_name(name, enum.name) in used)
    for nested in message.nested_type:
        kept.nested_type.extend(_reduced_message(nested, name, used, extended))
    kept.extension.extend(_used_extensions(message.extension, name, used))
    if not (name in used or kept.enum_type or kept.nested_type or kept.extension):
        return []
    if message.HasField("options"):
        kept.options.CopyFrom(message.options)
    if name in used:
        kept.field.extend(message.field)
        kept.oneof_decl.extend(message.oneof_decl)
    if name in extended:
        for numbers in message.extension_range:
            kept.extension_range.add(start=numbers.start, end=numbers.end)
    for field in kept.field:
        if field.json_name == _usual_json_name(field):
            field.ClearField("json_name")
    return [kept]


def _usual_json_name(field: FieldDescriptorProto) -> str:
    return re.sub(r"_+(.?)", lambda found: found[1].upper(), field.name)


def _full_name(scope: str, name: str) -> str:
    return f"{scope}.{name}" if scope else name
