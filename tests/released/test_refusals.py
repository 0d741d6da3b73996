"""The released commits refuse what the manual says that they refuse, and leave it as it is."""

import json
import shutil

import pytest
from released.programs import count_parts
from released.programs.shop import records
from released.releases import FOURTH, SECOND, THIRD

from zbroker import Admin, Producer
from zbroker.backup import backup
from zbroker.core.log.journal import frames
from zbroker.node.disk.files import RealFiles
from zbroker.protocol.features import FEATURE_LEVEL
from zbroker.streams.admin import AppAdmin
from zbroker.streams.task.progress import FORMAT
from zbroker.testing.nodes import running_node, wait_for

pytestmark = [pytest.mark.tools, pytest.mark.keyless(reason="about stored state")]
BEGIN = 1_767_225_600_000
REGISTRY = "_streams.parts.pipelines"
REFUSALS = {
    SECOND: rf"its state would be misread: .* as \[format {FORMAT}: ",
    THIRD: f"has format {FORMAT}, and this zbroker knows up to 2",
}


@pytest.fixture
def servers(node):
    with Admin(node.servers) as admin:
        for topic in ("parts", "counts", "sizes"):
            admin.create_topic(topic, retention="forever")
    return node.servers


def send(servers, size=1):
    with Producer(servers, serializer="json") as producer:
        for _ in range(10):
            producer.send("parts", {"size": size}, key="a", timestamp=BEGIN)


def counts(servers):
    return [json.loads(record.value)["n"] for record in records(servers, "counts")]


@pytest.mark.parametrize("commit", [SECOND, THIRD])
@pytest.mark.long_cases("450fbdc")
def test_an_older_worker_refuses_an_upgraded_app(install, commit, servers, tmp_path):
    def run_old(state, *options):
        install(commit).python(count_parts.__file__, servers, tmp_path / state, *options)

    send(servers)
    run_old("state")
    registrations = records(servers, REGISTRY)
    send(servers)
    for stage in ("counts", "sizes.key1"):
        count_parts.main(servers, tmp_path / "state", "--only", stage)
    send(servers)
    with pytest.raises(AssertionError, match=REFUSALS[commit]):
        run_old("state", "--until-end")

    # A worker that was not stopped has read the registrations before the upgrade. It meets only what tasks write.
    with Producer(servers) as producer:
        for record in registrations:
            producer.send(REGISTRY, record.value, key=record.key)
    with pytest.raises(AssertionError, match=r"sizes\.key1\.repartition/0 cannot be read"):
        run_old("another-machine", "--only", "sizes")
    with pytest.raises(AssertionError, match=REFUSALS[commit]) as refused:
        run_old("another-machine", "--until-end", "counts")
    assert "registry.py" not in str(refused.value)

    assert counts(servers) == []
    count_parts.main(servers, tmp_path / "state", "--until-end")
    assert counts(servers) == [30, 30]
    assert json.loads(records(servers, "sizes")[-1].value) == {"n": 30}


def test_a_new_app_is_refused_too_and_the_second_release_begins_it_again_once_it_is_deleted(install, servers, tmp_path):
    arguments = count_parts.__file__, servers, tmp_path / "state", "--until-end"
    send(servers)
    count_parts.main(*arguments[1:])
    with pytest.raises(AssertionError, match=REFUSALS[SECOND]):
        install(SECOND).python(*arguments)
    with AppAdmin(servers) as admin:
        admin.delete_app("parts")
    shutil.rmtree(tmp_path / "state")
    install(SECOND).python(*arguments)
    assert counts(servers) == [10, 10] * 2


def test_the_third_release_says_that_it_cannot_restore_an_app_of_this_version(install, servers, tmp_path):
    send(servers)
    count_parts.main(servers, tmp_path / "state", "--until-end")
    backup(servers, tmp_path / "saved")
    with running_node(tmp_path / "new") as new:
        done = install(THIRD).python("-m", "zbroker", "restore", tmp_path / "saved", "--servers", new.servers)
    assert f"stream app parts cannot go on where it was: its list of pipelines {REFUSALS[THIRD]}" in done.stderr


def test_a_float_in_a_key_of_the_second_release_stays_another_key(install, servers, tmp_path, caplog):
    send(servers, size=1.0)
    install(SECOND).python(count_parts.__file__, servers, tmp_path / "state")
    send(servers, size=1.0)
    send(servers, size=1)
    count_parts.main(servers, tmp_path / "state", "--until-end")
    totals = {record.key: json.loads(record.value)["n"] for record in records(servers, "sizes")}
    assert totals == {b'["a",1.0]': 20, b'["a",1]': 10}
    assert "that is another key than 1" in caplog.text


@pytest.mark.parametrize(
    ("commit", "reason"),
    [(SECOND, "has format 2, and this version knows 1"), (THIRD, f"feature level {FEATURE_LEVEL}")],
)
def test_an_older_node_refuses_the_folder_of_a_new_cluster(install, commit, reason, node, monkeypatch):
    with Admin(node.servers) as admin:
        admin.create_topic("kept")
        wait_for(lambda: admin.cluster().feature_level == FEATURE_LEVEL, 40, "the level of a new cluster")
    node.stop()
    with monkeypatch.context() as patch:
        for name, value in install(commit).variables.items():
            patch.setenv(name, value)
        with pytest.raises(RuntimeError, match=reason):
            node.start(40)
    with Admin(node.start(40).servers) as admin:
        assert "kept" in [topic.name for topic in admin.topics()]


def test_an_older_node_refuses_a_folder_with_a_journal_and_changes_nothing(install, node, monkeypatch):
    def contents():
        return {path: path.is_file() and path.read_bytes() for path in node.data.rglob("*")}

    with Admin(node.servers) as admin:
        admin.create_topic("kept", partitions=20)
    sent = 0
    with Producer(node.servers) as producer:
        while not frames.read(RealFiles(node.data, descriptors=0)).runs:
            for partition in range(20):
                producer.send("kept", b"x", partition=partition)
            producer.flush()
            sent += 20
    node.kill()
    before = contents()
    with monkeypatch.context() as patch:
        for name, value in install(FOURTH).variables.items():
            patch.setenv(name, value)
        with pytest.raises(RuntimeError, match="has format 3, and this version knows 2"):
            node.start(40)
    assert contents() == before
    assert len(records(node.start(40).servers, "kept")) == sent
