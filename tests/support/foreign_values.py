"""Values that zbroker's readers do not take apart."""

import json
import struct

_SOURCE = {"version": "3.7.1.Final", "connector": "postgresql", "name": "shop", "table": "orders"}
_CHANGE = {"before": None, "after": {"id": 1, "amount": "BtY="}, "source": _SOURCE, "transaction": None, "op": "c"}
_SCHEMA = {"type": "struct", "fields": [], "optional": False, "name": "shop.public.orders.Envelope"}

CHANGE = json.dumps(_CHANGE).encode()
CHANGE_WITH_SCHEMA = json.dumps({"schema": _SCHEMA, "payload": _CHANGE}).encode()
ROW_WITH_SCHEMA = json.dumps({"schema": _SCHEMA, "payload": _CHANGE["after"]}).encode()
AVRO = b"\0\0\0\0\1" + b"\2\6Ann" + struct.pack("<d", 10.5)
PROTOBUF = b"\x0a\x06oven-1\x11" + struct.pack("<d", 180.5)

ADVICE_FOR = {
    "envelope": (CHANGE_WITH_SCHEMA, "envelope of Debezium"),
    "registry": (AVRO, "schema registry's prefix"),
    "binary": (PROTOBUF, "is binary; for Protobuf see"),
}
"""A value of each format, and words of its advice."""
