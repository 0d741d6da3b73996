"""A migration from Kafka, with the settings of docs/guides/moving-from-kafka.md."""

import re
from pathlib import Path

from gateways.kafka.kafka_clients import RawClient, batch, create, own_configs, set_configs, stored
from gateways.kafka.programs import FOREIGN, java, running
from support.patience import PATIENCE

from zbroker.testing.nodes import wait_for

pytestmark = FOREIGN
PAGE = Path(__file__).parents[4] / "docs/guides/moving-from-kafka.md"
OFTEN = ("sync.topic.configs", "sync.group.offsets", "emit.checkpoints", "refresh.groups")
CONFIGS = {"max.message.bytes": "104857600", "retention.bytes": "1048576", "compression.type": "zstd"}


def test_mirror_maker_copies_records_configs_and_offsets(real_kafka, node, admin, raw, name, tmp_path):
    settings = re.search(r"```properties\n(clusters=.*?)```", PAGE.read_text(), re.DOTALL)[1]
    settings = settings.replace("kafka1:9092", real_kafka).replace("192.168.1.11:9092", node.kafka)
    settings = re.sub(r"(?m)(replication\.factor)=3$", r"\1=1", settings)
    settings += f"topics={name}\ngroups={name}\nplugin.discovery=service_load\n"
    (tmp_path / "mm2.properties").write_text(settings + "".join(f"{each}.interval.seconds=1\n" for each in OFTEN))
    values = [b"%d" % number for number in range(20)]
    mirror = (*java(Path(__file__).parents[1] / "connect"), "org.apache.kafka.connect.mirror.MirrorMaker")
    with RawClient(real_kafka) as kafka:
        create(kafka, name, CONFIGS | {"retention.ms": "3600000", "message.timestamp.type": "LogAppendTime"})
        wait_for(lambda: kafka.produce(name, batch(*values)).error_code == 0, PATIENCE)
        assert kafka.commit(name, len(values), group_id=name) == 0
        with running(tmp_path / "out", *mirror, "mm2.properties", "--clusters", "zbroker"):
            wait_for(lambda: name in [topic.name for topic in admin.topics()], 5 * PATIENCE, "the topic")
            assert [record.value for record in stored(node.servers, name, len(values))] == values
            assert own_configs(raw, name) == CONFIGS | {"retention.ms": "3600000"}
            assert set_configs(kafka, name, {"retention.ms": "-1", "compression.type": None}) == 0
            changed = {"max.message.bytes": "104857600", "retention.bytes": "1048576", "retention.ms": "-1"}
            wait_for(lambda: own_configs(raw, name) == changed, PATIENCE, "the changed configs")
            wait_for(lambda: raw.committed(name) == [len(values)], 3 * PATIENCE, "the group's offset")
    settings = admin.describe_topic(name).settings
    assert (settings["retention"], settings["retention_size"], settings["max_batch"]) == ("forever", "1MiB", "64MiB")
    findings = " ".join(each.sentence for each in admin.cluster().findings)
    assert "max.message.bytes=104857600 holds as 67108864" in findings
