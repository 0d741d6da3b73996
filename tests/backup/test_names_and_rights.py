"""Odd names stop no backup, other users cannot read it, and missing rights are named before anything is done."""

import stat

import pytest
from shared.security.lab import Lab

from zbroker import Producer
from zbroker.backup import backup, manifest, restore
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.operations import ask
from zbroker.errors import BackupError, Forbidden, NotReady
from zbroker.protocol import messages


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("lab"), topics={"fsync": "never"}) as running:
        yield running


@pytest.fixture(autouse=True)
def as_administrator(lab, monkeypatch):
    monkeypatch.setenv("ZBROKER_KEY", str(lab.key))


def fill(lab, *topics):
    with Producer(lab.servers) as producer:
        for topic in topics:
            producer.send(topic, b"1")
    return list(topics)


def rewrite_folder(path, folder):
    file = path / manifest.NAME
    found = manifest.decode(file.read_bytes(), "")
    found.topics[0].partitions[0].folder = folder
    file.write_bytes(manifest.encode(found))


def test_a_topic_keeps_what_kafkas_clients_have_set(lab, tmp_path):
    configs = {"segment.jitter.ms": "5"}
    with BatchClient(lab.servers, 30) as client:
        client._run(ask(messages.CreateTopic(name="configured", kafka_configs=configs), messages.CreateTopicReply))
        backup(lab.servers, tmp_path, ["configured"])
        client.delete_topic("configured")
        restore(lab.servers, tmp_path)
        assert [topic.kafka_configs for topic in client.metadata().topics if topic.name == "configured"] == [configs]


def test_the_longest_names_are_saved_and_restored(lab, tmp_path):
    names = fill(lab, *(lab.admin.create_topic("x" * 248 + last).name for last in "ab"))
    assert backup(lab.servers, tmp_path, names).problems == []
    for name in names:
        lab.admin.delete_topic(name)
    assert restore(lab.servers, tmp_path).records == 2


def test_too_long_a_folder_in_an_earlier_manifest_is_replaced(lab, tmp_path):
    topic = lab.admin.create_topic("y" * 249)
    backup(lab.servers, tmp_path, [topic.name])
    rewrite_folder(tmp_path, f"topics/{topic.name}-{topic.id[:8]}/0")
    assert backup(lab.servers, tmp_path, fill(lab, topic.name)).records == 1


@pytest.mark.parametrize("folder", ["../elsewhere/0", "topics/../0", "/topics/a/0"])
def test_a_manifest_cannot_lead_out_of_its_folder(lab, tmp_path, folder):
    names = fill(lab, lab.topic())
    backup(lab.servers, tmp_path / "backup", names)
    rewrite_folder(tmp_path / "backup", folder)
    with pytest.raises(BackupError, match="that no backup has"):
        backup(lab.servers, tmp_path / "backup", names)


def test_only_the_owner_can_read_a_backup(lab, tmp_path):
    def open_to_others(paths):
        return [path for path in paths if stat.S_IMODE(path.stat().st_mode) & 0o077]

    folder, names = tmp_path / "backup", fill(lab, lab.topic())
    backup(lab.servers, folder, names)
    everything = [folder, *folder.rglob("*")]
    assert open_to_others(everything) == []
    for path in everything:  # as earlier versions left it
        path.chmod(0o755 if path.is_dir() else 0o644)
    backup(lab.servers, folder, names)
    assert open_to_others([folder / manifest.NAME, folder / manifest.TOPICS]) == []


def test_one_group_does_not_stop_the_offsets_of_the_others(lab, tmp_path, monkeypatch):
    names, committed = fill(lab, lab.topic()), BatchClient.committed
    for group in ("bad", "good"):
        lab.admin.reset_group(group, "latest", names)

    def fail_for_one(client, group):
        if group == "bad":
            raise NotReady("it is being loaded")
        return committed(client, group)

    monkeypatch.setattr(BatchClient, "committed", fail_for_one)
    report = backup(lab.servers, tmp_path, names)
    assert (report.groups, report.problems) == (1, ["the offsets of group bad were not saved: it is being loaded"])


def test_a_hidden_topic_is_forbidden_and_not_unknown(lab, tmp_path, monkeypatch):
    own, hidden = fill(lab, lab.topic(), lab.topic())
    monkeypatch.setenv("ZBROKER_KEY", str(lab.user(read=own, group="mine")))
    with pytest.raises(Forbidden, match=f"--read {hidden}"):
        backup(lab.servers, tmp_path, [hidden])
    (problem,) = backup(lab.servers, tmp_path, [own, hidden]).problems
    assert f"--read {hidden}" in problem


@pytest.mark.parametrize("lacking", ["manage", "group", "read"])
def test_a_restore_and_its_dry_run_name_a_missing_right_first(lab, tmp_path, monkeypatch, lacking):
    (name,) = fill(lab, lab.topic())
    lab.admin.reset_group(name, "latest", [name])
    backup(lab.servers, tmp_path, [name])
    lab.admin.delete_topic(name)
    assert restore(lab.servers, tmp_path, dry_run=True).refused == ""
    rights = {right: name for right in ("manage", "group", "read") if right != lacking}
    monkeypatch.setenv("ZBROKER_KEY", str(lab.user(**rights)))
    assert f"--{lacking} {name}" in restore(lab.servers, tmp_path, dry_run=True).refused
    with pytest.raises(Forbidden):
        restore(lab.servers, tmp_path)
    assert name not in [topic.name for topic in lab.admin.topics()]
