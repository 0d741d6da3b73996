"""A period is whole on a node that knows no time maps, and after such a node has used a folder with maps."""

import pytest
from released.releases import FIFTH

from zbroker import Admin, Consumer, Producer
from zbroker.testing.nodes import NodeProcess

START = 1_700_000_000_000
END = START + 1000


@pytest.mark.tools
def test_a_period_is_whole_through_an_upgrade_and_back(tmp_path, install, monkeypatch):
    def start_released():
        with monkeypatch.context() as patch:
            for name, value in install(FIFTH).variables.items():
                patch.setenv(name, value)
            node.start(60)

    def send_with_late_upload():
        with Producer(node.servers) as producer:
            for _ in range(30):
                producer.send_many("t", [bytes(50_000)] * 2, timestamps=[END, END + 1]).result(30)
            wanted.append(producer.send("t", b"late", timestamp=START).result(30).offset)

    def read():
        with Consumer(node.servers, "t", start=("time", START), until=("time", END)) as consumer:
            return [record.offset for record in consumer]

    def bases(suffix):
        return {path.stem for path in node.data.rglob(f"*{suffix}")}

    wanted = []
    node = NodeProcess(tmp_path)
    try:
        start_released()
        with Admin(node.servers) as admin:
            admin.create_topic("t", 1, segment_size="1MiB")
        send_with_late_upload()
        assert read() == wanted
        node.stop()
        node.start(60)
        assert read() == wanted
        assert len(mapped := bases(".times")) >= 3
        node.stop()

        start_released()
        send_with_late_upload()
        with Admin(node.servers) as admin:
            admin.delete_records("t", 0, 50)
        assert read() == wanted
        node.stop()
        node.start(60)
        assert read() == wanted
        assert mapped - bases(".times")
    finally:
        node.close()
