"""An app's user can write anything to the app's topics. That harms no other app, and nobody who lists them."""

import secrets

import msgspec
import pytest
from click.testing import CliRunner
from shared.security.lab import Lab

from zbroker import Producer
from zbroker.cli.commands.app import list_apps
from zbroker.errors import AppFailed, Forbidden, InvalidApp
from zbroker.streams import AppAdmin
from zbroker.streams.task import partition
from zbroker.streams.task.progress import FORMAT, Progress, Skip
from zbroker.streams.worker.registry import PIPELINES_MAX, PipelineEntry

ENTRY = msgspec.json.encode(PipelineEntry("owner", {"main": "fingerprint"}, {}, {}))


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("lab"), topics={"fsync": "never"}) as running:
        yield running


@pytest.fixture
def admin(lab):
    with AppAdmin(lab.servers, 60, key=lab.key) as client:
        yield client
        for app in client.apps():
            client.delete_app(app.name)


def write(lab, topic, *records):
    lab.admin.create_topic(topic)
    with Producer(lab.servers, key=lab.key, compression="zstd") as producer:
        for key, value in records:
            producer.send(topic, value, key=key)


def app_with(lab, *records):
    name = f"app{secrets.token_hex(4)}"
    write(lab, f"_streams.{name}.pipelines", *records)
    return name


REGISTRIES = {
    "text": [(b"main", b"hello")],
    "a name that is not UTF-8": [(b"\xff", ENTRY)],
    "too many": [(b"%d" % number, ENTRY) for number in range(PIPELINES_MAX + 1)],
    "too large": [(b"%d" % number, ENTRY + b" " * 1_000_000) for number in range(5)],
    "overwritten too often": [(b"main", ENTRY + b" " * 1_000_000)] * 9,
}


@pytest.mark.parametrize("case", REGISTRIES)
def test_one_app_hides_no_other(lab, admin, monkeypatch, case):
    monkeypatch.setattr(partition, "SCAN_BYTES_MAX", 8 << 20)
    good = app_with(lab, (b"old", ENTRY), (b"main", b"replaced"), (b"main", ENTRY), (b"old", None))
    bad = app_with(lab, *REGISTRIES[case])
    listed = {app.name: app for app in admin.apps()}
    assert (listed[good].pipelines, listed[good].error) == (("main",), "")
    assert f"run `zbroker app delete {bad}`" in listed[bad].error
    with pytest.raises(InvalidApp, match="cannot be read"):
        admin.describe_app(bad)


def test_the_command_lists_all_and_names_the_unreadable_app(lab, admin, monkeypatch):
    good, bad = app_with(lab, (b"main", ENTRY)), app_with(lab, (b"main", b"hello"))
    monkeypatch.setenv("ZBROKER_KEY", str(lab.key))
    result = CliRunner().invoke(list_apps, ["--servers", lab.servers])
    assert result.exit_code == 1
    assert {good, bad} <= set(result.output.splitlines())
    assert f"app {bad} cannot be read" in result.output


def test_a_newer_registration_is_not_taken_for_damage_and_an_older_one_is_read(lab, admin):
    fields = msgspec.json.decode(ENTRY)
    for added in ("format", "software", "outlines"):
        del fields[added]
    newer = app_with(lab, (b"main", msgspec.json.encode({"format": FORMAT + 1})))
    older = app_with(lab, (b"main", msgspec.json.encode(fields)))
    assert admin.describe_app(older).pipelines == ("main",)
    with pytest.raises(AppFailed, match="format") as refused:
        admin.describe_app(newer)
    assert "app delete" not in str(refused.value)


def test_a_malformed_commit_is_named_at_its_task(lab, admin):
    name = app_with(lab, (b"main", ENTRY))
    write(lab, f"_streams.{name}.main.commits", (b"progress", b"hello"))
    assert "cannot be read" in admin.describe_app(name).tasks[0].waiting


def test_a_suggested_command_takes_a_name_that_looks_like_an_option(lab, admin):
    write(lab, "_streams.--help.pipelines", (b"main", b"hello"))
    assert "`zbroker app delete -- --help`" in admin.apps()[0].error


def test_a_dry_run_needs_the_rights_of_the_real_one(lab, admin):
    name = app_with(lab, (b"main", ENTRY))
    stopped = msgspec.msgpack.encode(Progress(error="stuck", skip=Skip("sequences")))
    write(lab, log := f"_streams.{name}.main.commits", (b"progress", stopped))
    assert admin.skip(name, dry_run=True) == ["task main/0: stuck"]
    assert admin.offsets(log, "latest") == {0: 1}
    with AppAdmin(lab.servers, 60, key=lab.user(read=f"_streams.{name}.*")) as reader:
        with pytest.raises(Forbidden, match="may not write"):
            reader.skip(name, dry_run=True)
        assert "may not use group" in reader.apps()[0].error


def test_an_app_whose_topics_are_hidden_is_not_taken_for_gone(lab, admin):
    name = app_with(lab, (b"main", ENTRY))
    with AppAdmin(lab.servers, 60, key=lab.user(group=name)) as user:
        for change in (user.reset_app, user.delete_app):
            with pytest.raises(Forbidden, match="may not manage"):
                change(name)
