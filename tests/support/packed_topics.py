"""Packs for the tests of readers: made from a list of batches, or by a real node."""

from itertools import groupby

from support.patience import PATIENCE
from zbroker.protocol.batch import iter_batches, read_header
from zbroker.protocol.packs import make_pack, may_pack
from zbroker.testing.nodes import wait_for


def pack_of(batches):
    chunk = b"".join(batches)
    return make_pack(chunk, *zip(*iter_batches(chunk), strict=True))


def with_packs(batches, span=25):
    """Returns the batches with a pack in the place of each run of about `span` offsets."""

    def kind(batch):
        header = read_header(batch)
        return may_pack(batch, 0, header), header.leader_epoch, header.stamp_attributes, header.base_offset // span

    found = []
    for (is_packable, *_), group in groupby(batches, kind):
        run = list(group)
        pack = pack_of(run) if is_packable else None
        found += [bytes(pack)] if pack else run
    assert len(found) < len(batches) / 2
    return found


def wait_until_packed(node, topic):
    """Waits until only the active segment of a topic's only partition is plain."""
    folder = node.data / "topics" / node.admin.describe_topic(topic).id / "0"

    def is_packed():
        suffixes = [path.suffix for path in folder.glob("*")]
        return ".pack" in suffixes and suffixes.count(".log") <= 1

    wait_for(is_packed, PATIENCE, f"the packing of {topic}")
