"""Real nodes pack a topic, and then a bit flips in the leader's packed file."""

import pytest
from click.testing import CliRunner
from support.patience import PATIENCE

from zbroker import Consumer, Producer
from zbroker.cli.root import cli
from zbroker.core.log.packs.encoder import PACK_TARGET_BYTES
from zbroker.errors import DataDamaged, InvalidRequest
from zbroker.protocol.batch import HEADER_SIZE
from zbroker.testing.nodes import ClusterProcesses, wait_for

VALUES = [b"reading %d" % number for number in range(4000)]


def is_packed(node):
    return len([*node.data.glob("topics/*/0/*.log")]) == 1 and len([*node.data.glob("topics/*/0/*.pack")]) == 3


def damage_a_pack(cluster):
    """Fills the topic `t`, and damages its leader's first segment once it is packed. Returns that node."""
    cluster.admin.create_topic("t", segment_size="128KiB")
    with Producer(cluster.servers, batch_bytes=1) as producer:
        for value in VALUES:
            producer.send("t", value)
    wait_for(lambda: all(map(is_packed, cluster.nodes.values())), PATIENCE, "packing")
    leader = cluster.nodes[cluster.leader_of("t")]
    with min(leader.data.glob("topics/*/0/*.pack")).open("r+b") as file:
        content = bytearray(file.read())
        content[len(content) // 3] ^= 1
        file.seek(0)
        file.write(content)
    return leader


def test_a_damaged_pack_is_repaired_from_another_replica(tmp_path):
    with ClusterProcesses(tmp_path) as cluster:
        damaged = damage_a_pack(cluster)
        with Consumer(cluster.servers, "t", start="earliest", until_end=True) as consumer:
            assert [record.value for record in consumer] == VALUES
        cluster.wait_until_healed()
        wait_for(lambda: is_packed(damaged) and not any(damaged.data.glob("topics/*/0/*.kept")), PATIENCE, "the repair")
    folders = [str(node.data / "topics") for node in cluster.nodes.values()]
    verified = CliRunner().invoke(cli, ["log", "verify", *folders])
    assert (verified.exit_code, verified.stdout.count("equal: offsets 0 to 3999")) == (0, 3), verified.output
    assert not (damaged.data / "set-aside").exists()


def test_fewer_replicas_are_refused_while_the_only_intact_one_may_be_down(tmp_path):
    with ClusterProcesses(tmp_path) as cluster:
        damaged = damage_a_pack(cluster)
        other, away = (node for node in cluster.nodes.values() if node is not damaged)
        pack = min(damaged.data.glob("topics/*/0/*.pack"))
        (other.data / pack.relative_to(damaged.data)).write_bytes(pack.read_bytes())
        away.stop()
        with Consumer(cluster.servers, "t", start="earliest", until_end=True) as consumer, pytest.raises(DataDamaged):
            list(consumer)
        with Producer(cluster.servers) as producer:
            producer.send("t", b"more").result(PATIENCE)
        with pytest.raises(InvalidRequest, match=f"{away.name} may have the only copy"):
            cluster.admin.alter_topic("t", replicas=2)


def test_without_another_replica_only_the_damaged_pack_is_lost(tmp_path):
    with ClusterProcesses(tmp_path, 1) as cluster:
        damage_a_pack(cluster)
        values = []
        with Consumer(cluster.servers, "t", start="earliest", until_end=True) as consumer:
            with pytest.raises(DataDamaged) as caught:
                values.extend(record.value for record in consumer)
            consumer.skip_damaged()
            values.extend(record.value for record in consumer)
    first, behind = caught.value.details["first"], caught.value.details["next"]
    assert 0 < behind - first < PACK_TARGET_BYTES // HEADER_SIZE
    assert values == VALUES[:first] + VALUES[behind:]
