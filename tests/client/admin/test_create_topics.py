"""`Admin.create_topics` and `zbroker topic create` with several names, on a real node."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from zbroker import Admin, AsyncAdmin, InvalidRequest, InvalidSetting, InvalidTopic, TopicExists
from zbroker.client.admin import operations
from zbroker.testing.nodes import running_node


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        yield node.servers


@pytest.fixture
def admin(server, monkeypatch):
    monkeypatch.setattr(operations, "CREATED_TOGETHER", 3)
    with Admin(server, timeout=30) as client:
        yield client


def names(admin, prefix):
    return [topic.name for topic in admin.topics() if topic.name.startswith(prefix)]


def test_each_name_is_created_once_with_the_settings(admin):
    wanted = [f"many-{number}" for number in range(8)]
    created = admin.create_topics(iter(wanted * 2), 2, retention="3d")
    assert [topic.name for topic in created] == names(admin, "many") == wanted
    assert {(len(topic.partitions), topic.settings["retention"]) for topic in created} == {(2, "3d")}
    assert admin.create_topics([]) == []


@pytest.mark.parametrize(("setting", "word"), [("retention", "forever"), ("retention_size", "unlimited")])
def test_none_means_no_limit(admin, setting, word):
    limits = {"retention": "1d", "retention_size": "1GiB"}
    admin.create_topic(f"altered-{setting}", **limits)
    assert admin.create_topic(f"created-{setting}", **{setting: None}).settings[setting] == word
    assert admin.alter_topic(f"altered-{setting}", **{setting: None}).settings[setting] == word


@pytest.mark.parametrize(
    ("setting", "error"),
    [("max_batch", "found None, .* only retention and retention_size"), ("retenton", "did you mean 'retention'")],
)
def test_none_is_refused_for_other_settings(admin, setting, error):
    with pytest.raises(InvalidSetting, match=error):
        admin.create_topic("refused", **{setting: None})


def test_a_refused_name_does_not_keep_the_others_from_being_created(admin):
    admin.create_topic("some-2")
    with pytest.raises(InvalidTopic, match=r"^3 of 5 topics were created, but not 'some 1' and 1 more: "):
        admin.create_topics(["some 1", "some-2", "some-3", "some-4", "some-5"])
    assert names(admin, "some") == ["some-2", "some-3", "some-4", "some-5"]


def test_topics_that_exist_are_left_as_they_are(admin):
    admin.create_topic("left-1", 2)
    assert [topic.name for topic in admin.create_topics(["left-1", "left-2"], exist_ok=True)] == ["left-2"]
    assert len(admin.describe_topic("left-1").partitions) == 2
    with pytest.raises(TopicExists, match="differ only in case"):
        admin.create_topics(["LEFT-1"], exist_ok=True)


def test_what_is_wrong_with_all_ends_the_call_early(admin):
    with pytest.raises(InvalidSetting, match=r"^0 of 9 topics were created, but not 'bad-0' and 2 more: retention"):
        admin.create_topics([f"bad-{number}" for number in range(9)], retention="soon")
    with pytest.raises(InvalidRequest, match=r"names is a list, such as \['abc'\]"):
        admin.create_topics("abc")


@pytest.mark.parametrize("odd", [None, 5, ["a"], "\udcff", "x" * 100_000], ids=lambda odd: ascii(odd)[:9])
def test_a_name_that_cannot_be_sent_is_refused_and_the_client_lives_on(admin, odd):
    with pytest.raises(InvalidRequest):
        admin.create_topics(["unsent-1", odd, "unsent-2"])
    assert names(admin, "unsent") == []


def test_asyncio_has_the_call(server, admin):
    async def create():
        async with AsyncAdmin(server, timeout=30) as client:
            return await client.create_topics(["awaited-1", "awaited-2"])

    assert [topic.name for topic in asyncio.run(create())] == names(admin, "awaited") == ["awaited-1", "awaited-2"]


def test_the_command_takes_several_names(server, admin):
    admin.create_topic("typed-2")
    words = ["topic", "create", "typed-1", "typed-2", "--if-not-exists", "--servers", server]
    done = subprocess.run([sys.executable, "-m", "zbroker", *words], capture_output=True, text=True, check=True)
    assert done.stderr == "zbroker: created topic typed-1: 1 partition, 1 replica each\nzbroker: topic typed-2 exists\n"
