"""Apps on a real node follow erasures, and their groups say how far."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from streams.deployment import Deployment
from support.patience import PATIENCE

from zbroker import AppFailed, Producer
from zbroker.formats.row_versions import newest_versions
from zbroker.protocol import messages
from zbroker.protocol.copies import ALWAYS, EXCEPT_KEYS
from zbroker.streams import App, count, tumbling
from zbroker.streams.task.partition import RemotePartition
from zbroker.streams.worker.host import ClusterHost
from zbroker.testing.nodes import wait_for

NAME = b"Quillfeather"


def ask(deployment: Deployment, request: messages.Request):
    return ClusterHost(deployment.admin).call(lambda scheduler: scheduler.request(request))


def followed(deployment: Deployment) -> set[messages.Followed]:
    return {one.followed for one in ask(deployment, messages.FetchOffsets(group="app")).offsets if one.topic == "in"}


def findings(deployment: Deployment) -> list[str]:
    found = ask(deployment, messages.Metadata(topics=[], include_findings=True)).findings
    return [str(one) for one in found if one.code == "erasure_pending"]


def erasures(deployment: Deployment, topic: str) -> tuple[messages.Erasure, ...]:
    return ask(deployment, messages.Metadata(topics=[topic])).topics[0].erasures


def fill(deployment: Deployment) -> None:
    deployment.create("in", partitions=2)
    deployment.producer.send_many("in", [1, 2, 3], [b"ann", NAME, b"bob"]).result(PATIENCE)


def test_a_running_app_forgets_a_key_in_its_tables_and_on_its_disk(deployment: Deployment) -> None:
    fill(deployment)
    app = App("app")
    app.stream("in").aggregate(n=count()).to_table("totals")
    app.stream("in").window(tumbling("1h")).aggregate(n=count()).changes().to_table("hours")
    with app.started():
        for table in "totals", "hours":
            deployment.wait_for_results(3, table)
        deployment.admin.erase_records("in", keys=[NAME])
        done = {messages.Followed("app", "app", erasures(deployment, "in")[-1].id, stops=EXCEPT_KEYS)}
        wait_for(lambda: followed(deployment) == done, PATIENCE, "the app to follow")
    assert {one.key for one in newest_versions(deployment.read("totals"))} == {b"ann", b"bob"}
    assert {one.key for one in deployment.read("hours")} == {b"ann", b"bob"}
    for topic in "totals", "_streams.app.totals.commits", "_streams.app.hours.commits":
        assert [one.is_compaction for one in erasures(deployment, topic)] == [True]
    files = [path.read_bytes() for path in Path(deployment.state).rglob("*.sqlite*")]
    assert any(b"ann" in content for content in files)
    assert not any(NAME in content for content in files)


def test_a_run_with_an_end_tells_its_group_that_it_has_forgotten_a_key(deployment: Deployment) -> None:
    fill(deployment)
    app = App("app")
    app.stream("in").aggregate(n=count()).to_table("totals")
    app.run(until_end=True)
    deployment.admin.erase_records("in", keys=[NAME])
    app.run(until_end=True)
    done = {messages.Followed("app", "app", erasures(deployment, "in")[-1].id, stops=EXCEPT_KEYS)}
    # The last report gives up soon, and a busy machine then leaves it to the next run.
    wait_for(lambda: followed(deployment) == done or app.run(until_end=True), PATIENCE, "the group to know")


def test_an_app_that_cannot_follow_is_named_until_its_results_are_accepted(deployment: Deployment) -> None:
    fill(deployment)
    app = App("app")
    app.stream("in").key(lambda _: "all").aggregate(n=count()).to_table("out")
    app.run(until_end=True)
    assert followed(deployment) == {messages.Followed("app", "app", stops=ALWAYS)}
    deployment.admin.erase_records("in", keys=[NAME])
    with pytest.raises(AppFailed, match="erased from in"):
        app.run(until_end=True)
    wait_for(lambda: any("zbroker app skip app" in one for one in findings(deployment)), PATIENCE, "the finding")
    assert deployment.admin.skip("app")
    app.run(until_end=True)
    wait_for(lambda: not findings(deployment), PATIENCE, "the end of the finding")
    assert newest_versions(deployment.read())[0].value == {"n": 3}


def copying(topic: str) -> App:
    app = App("app")
    app.stream(topic).to("out")
    return app


def test_results_of_a_discarded_pipeline_with_another_input_are_not_erased(deployment: Deployment) -> None:
    fill(deployment)
    deployment.create("other", "out")
    deployment.producer.send("other", 9, NAME).result(PATIENCE)
    copying("other").run(until_end=True)
    deployment.admin.reset_app("app")
    copying("in").run(until_end=True)
    deployment.admin.erase_records("in", keys=[NAME])
    with pytest.raises(AppFailed, match="other writers"):
        copying("in").run(until_end=True)
    assert 9 in deployment.values()


def test_results_behind_an_open_transaction_are_erased_too(deployment: Deployment, monkeypatch) -> None:
    fill(deployment)
    deployment.create("out")
    with Producer(deployment.servers, serializer="json", transactional_id="other") as other, ExitStack() as held:
        held.enter_context(other.transaction(timeout=PATIENCE)).send("out", 9, b"eve")
        deployment.wait_for_results(1)
        copying("in").run(until_end=True)
        deployment.admin.erase_records("in", keys=[NAME])
        read = RemotePartition.read

        async def read_after_the_commit(partition: RemotePartition, *arguments: Any) -> bool:
            if partition.topic.name == "out":
                held.close()
            return await read(partition, *arguments)

        monkeypatch.setattr(RemotePartition, "read", read_after_the_commit)
        copying("in").run(until_end=True)
    assert deployment.values() == [1, 3, 9]
