"""Makes a value of any message's type, for the programs beside this file."""

import itertools

import msgspec
from msgspec import inspect


def sample(kind, *, full=True):
    """With `full` no field has its default, and no two numbers or texts are equal. Else all that have one do."""
    numbers = itertools.count(2)

    def make(info, default=None):
        match info:
            case inspect.Metadata():
                return make(info.type, default)
            case inspect.StructType() | inspect.NamedTupleType():
                # No other `v` is read.
                fields = [field for field in info.fields if (full and field.name != "v") or field.required]
                return info.cls(**{field.name: make(field.type, field.default) for field in fields})
            case inspect.UnionType():
                return make(info.types[0], default)
            case inspect.LiteralType():
                return next((value for value in info.values if value != default), default)
            case inspect.BoolType():
                return default is not True
            case inspect.IntType() | inspect.AnyType():
                return next(numbers)
            case inspect.FloatType():
                return next(numbers) + 0.5
            case inspect.StrType():
                return f"s{next(numbers)}"
            case inspect.BytesType():
                return (b"b%d" % next(numbers)).ljust(info.min_length or 0, b"-")
            case inspect.ListType():
                return [make(info.item_type)]
            case inspect.VarTupleType():
                return (make(info.item_type),)
            case inspect.TupleType():
                return tuple(map(make, info.item_types))
            case inspect.DictType():
                return {make(info.key_type): make(info.value_type)}
        raise NotImplementedError(info)

    return make(inspect.type_info(kind))


def with_defaults(value):
    """A message as maps and lists, with the fields that are not sent."""
    if isinstance(value, msgspec.Struct):
        fields = zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True)
        return {name: with_defaults(field) for name, field in fields}
    if isinstance(value, list | tuple):
        return [with_defaults(item) for item in value]
    return value
