"""Descriptor sets and Protobuf messages for tests, built with Google's library. They need no protoc."""

from google.protobuf import descriptor_pool, message_factory, struct_pb2, text_format, timestamp_pb2, wrappers_pb2
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from zbroker.shared.schemas.protobuf import protobuf_schema


def descriptor_set(*files):
    """Returns what `protoc --include_imports` writes for files that are given in the text form of descriptors."""
    parsed = [text_format.Parse(text, FileDescriptorProto()) for text in files]
    imported = {name for file in parsed for name in file.dependency}
    known = [module.DESCRIPTOR for module in (struct_pb2, timestamp_pb2, wrappers_pb2)]
    first = [FileDescriptorProto.FromString(file.serialized_pb) for file in known if file.name in imported]
    return FileDescriptorSet(file=first + parsed).SerializeToString()


def message_class(descriptors, name):
    pool = descriptor_pool.DescriptorPool()
    for file in FileDescriptorSet.FromString(descriptors).file:
        pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(name))


def encoded(descriptors, name, text):
    """Returns the bytes of a message that is given in Protobuf's text format."""
    return text_format.Parse(text, message_class(descriptors, name)()).SerializePartialToString()


OVEN_FILE = """
    name: "oven.proto" package: "plant" syntax: "proto3" dependency: "google/protobuf/timestamp.proto"
    enum_type { name: "State" value { name: "OFF" number: 0 } value { name: "HEATING" number: 1 } }
    message_type {
        name: "Door"
        field { name: "open" number: 1 type: TYPE_BOOL }
    }
    message_type {
        name: "Oven"
        field { name: "name" number: 1 type: TYPE_STRING }
        field { name: "celsius" number: 2 type: TYPE_FLOAT }
        field { name: "cycles" number: 3 type: TYPE_INT64 }
        field { name: "state" number: 4 type: TYPE_ENUM type_name: ".plant.State" }
        field { name: "at" number: 5 type: TYPE_MESSAGE type_name: ".google.protobuf.Timestamp" }
        field { name: "door" number: 8 type: TYPE_MESSAGE type_name: ".plant.Door" }
        field { name: "zones" number: 9 type: TYPE_DOUBLE label: LABEL_REPEATED }
    }
"""
OVENS = descriptor_set(OVEN_FILE)
OVEN_SCHEMA = protobuf_schema(OVENS, "plant.Oven")


def oven(text=""):
    """Returns the bytes of a `plant.Oven`, as in `oven('name: "a" celsius: 21.5')`."""
    return encoded(OVENS, "plant.Oven", text)
