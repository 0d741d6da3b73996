"""An outbox of format 1 opens whole. `data/outbox-1.db.gz` has a batch, waiting records and a refused record."""

import gzip

from client.outbox.devices import Site
from released.releases import HERE


def test_an_outbox_of_format_1_is_uploaded(tmp_path):
    (tmp_path / "outbox.db").write_bytes(gzip.decompress((HERE / "data" / "outbox-1.db.gz").read_bytes()))
    with Site(tmp_path, partitions=2) as site:
        device = site.start_device()
        device.drain()
        assert [row[1:] for row in site.stored()] == [
            (0, 2, b"a", b"in a batch, with its partition", ()),
            (0, 4, b"a", None, ()),
            (1, 1, b"a", b"in a batch", (("unit", b"m"),)),
            (1, 3, b"a", b"waiting", (("unit", None),)),
        ]
        (refused,) = device.store.read_refused("t")
    assert (refused.record.value, refused.record.partition) == (b"refused", 9)
    assert "no partition 9" in refused.reason
