"""The limit on what one Protobuf value may become."""

import subprocess
import sys

import pytest
from support.protobuf import descriptor_set, encoded, message_class

from zbroker.shared.schemas.protobuf import decoder_of, protobuf_schema

CHANNELS = " ".join(f'field {{ name: "c{n}" number: {n} type: TYPE_DOUBLE default_value: "0" }}' for n in range(1, 61))
MANY = "label: LABEL_REPEATED"
SAMPLE = 'type: TYPE_MESSAGE type_name: ".Sample"'
BLOCKS = descriptor_set(f"""
    name: "block.proto"
    enum_type {{ name: "State" value {{ name: "{"UNSPECIFIED" * 20}" number: 0 }} }}
    message_type {{ name: "Sample" {CHANNELS} }}
    message_type {{
        name: "Stop"
        field {{ name: "id" number: 1 type: TYPE_STRING }}
        field {{ name: "time" number: 2 type: TYPE_INT64 }}
    }}
    message_type {{
        name: "Block"
        field {{ name: "samples" number: 1 {MANY} {SAMPLE} }}
        field {{ name: "blocks" number: 2 {MANY} type: TYPE_MESSAGE type_name: ".Block" }}
        field {{ name: "run" number: 3 {MANY} type: TYPE_GROUP type_name: ".Block.Run" }}
        field {{ name: "states" number: 4 {MANY} type: TYPE_ENUM type_name: ".State" }}
        field {{ name: "stops" number: 5 {MANY} type: TYPE_MESSAGE type_name: ".Stop" }}
        nested_type {{ name: "Run" field {{ name: "sample" number: 1 {SAMPLE} }} }}
        extension_range {{ start: 10 end: 11 }}
    }}
    extension {{ name: "spares" number: 10 {MANY} {SAMPLE} extendee: ".Block" }}
""")
decode = decoder_of(protobuf_schema(BLOCKS, "Block")).decode


def block(text):
    return encoded(BLOCKS, "Block", text)


@pytest.mark.parametrize(
    ("item", "count", "field"),
    [
        ("samples {}", 400_000, "Block.samples"),
        ("blocks { blocks { samples {} samples {} } }", 20_000, "Block.samples"),
        ("Run { sample {} }", 40_000, "Block.Run.sample"),
        ("[spares] {}", 40_000, "spares"),
        ("states: 0", 600_000, "Block.states"),
    ],
)
def test_a_value_of_very_many_empty_items_is_a_misfit(item, count, field):
    with pytest.raises(ValueError, match=f"^the value would take more than 128 MiB .* items in {field}; send fewer"):
        decode(block(item) * count)
    assert max(map(len, decode(block(item) * 100).values())) == 100


def test_a_feed_of_some_megabytes_decodes():
    feed = block("blocks {" + 'stops { id: "de:08111:6118:1:101" time: 1772496000 }' * 30 + "}") * 4000
    assert len(feed) > 3 << 20
    assert sum(len(trip["stops"]) for trip in decode(feed)["blocks"]) == 120_000


def test_a_large_value_that_is_cut_off_or_too_deep_does_not_parse():
    deep = inner = message_class(BLOCKS, "Block")()
    for _ in range(150):
        inner = inner.blocks.add()
    inner.stops.add(id="x" * 100_000)
    for value in (deep.SerializeToString(), inner.SerializeToString()[:-1]):
        with pytest.raises(ValueError, match="it does not parse"):
            decode(value)


@pytest.mark.skipif(sys.platform != "linux", reason="it reads the peak of memory in /proc")
def test_the_limit_applies_before_the_parser_takes_the_memory():
    program = r"""if True:
        import sys
        from zbroker.shared.schemas.protobuf import ProtobufChecker, protobuf_schema
        assert ProtobufChecker(protobuf_schema(sys.stdin.buffer.read(), "Block")).explain(b"\n\0" * 2_000_000)
        print(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0])
    """
    peak_kib = int(subprocess.check_output([sys.executable, "-c", program], input=BLOCKS))
    assert peak_kib < 250_000
