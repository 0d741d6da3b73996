"""The names of all that nodes store for each other and send each other. As a program, it prints them."""

import msgspec.inspect

from zbroker.core.groups.records import Record
from zbroker.core.metadata.raft.snapshot_file import Snapshot, SnapshotState
from zbroker.core.metadata.records import MetadataRecord
from zbroker.protocol.peer_messages import Peer


def shared_names(with_level=()):
    """`Struct`, `Struct.field`, and `Struct.field=value` for each value of a field that has few.

    What is only inside the structs `with_level` is left out: it never reaches a node that does not know them.
    """
    names = set()

    def visit(kind, place):
        if isinstance(kind, msgspec.inspect.LiteralType):
            names.update(f"{place}={value}" for value in kind.values)
        elif hasattr(kind, "fields"):
            names.add(kind.cls.__name__)
            for field in () if kind.cls.__name__ in with_level else kind.fields:
                names.add(name := f"{kind.cls.__name__}.{field.encode_name}")
                visit(field.type, name)
        else:
            parts = (getattr(kind, name, None) for name in ("type", "item_type", "key_type", "value_type"))
            for part in (*filter(None, parts), *getattr(kind, "types", ()), *getattr(kind, "item_types", ())):
                visit(part, place)

    roots = (*Record.__args__, *MetadataRecord.__args__, *Peer.__args__, Snapshot, SnapshotState)
    for kind in msgspec.inspect.multi_type_info(roots):
        visit(kind, "")
    return names


if __name__ == "__main__":
    print(*sorted(shared_names()), sep="\n")
