"""The page of queues, with markup wherever a user can put text."""

import pytest
from operations.console.visitors import CUT_OFF, HOSTILE, SCREENSHOTS, Visitor
from support.bare_worker import BareWorker, send
from support.patience import PATIENCE

from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.slow

IMAGE, SCRIPT = HOSTILE


def kill_jobs(admin, servers, queue, topic):
    admin.declare_queue(queue, topic, lease="1h")
    send(servers, topic, b"cat.jpg", SCRIPT, b"\x00\xff", b"dog.jpg", b"new.jpg", key=IMAGE)
    with BareWorker(servers, queue) as worker:
        jobs = worker.take(4)
        worker.settle(reject=jobs[:1], error="exit status 1: convert: no such file\n" + "x" * 300)
        worker.settle(reject=jobs[1:3], error=IMAGE + "\u202e")


def test_a_page_gets_counts_and_dead_jobs_and_changes_only_what_it_names(visitor, admin, servers, topic):
    kill_jobs(admin, servers, topic, topic)
    with visitor.stream("queues", name=topic) as events:
        assert [(one["dead"], one["leased"]) for one in events.next("queues")] == [("3", "1")]
        dead = events.next("dead", lambda jobs: all(job["record"] for job in jobs))
        assert (dead[1]["error"], dead[1]["record"]["value"]["text"]) == (IMAGE + "\\u202e", SCRIPT)
        assert visitor.post("discard", name=topic).status == 400
        assert visitor.post("discard", name=topic, jobs=[]).json == "0"
        assert visitor.post("redrive", name=topic, jobs=[[topic, "0", "1"]]).json == "1"
        assert [job["offset"] for job in events.next("dead")] == ["0", "2"]
        admin.delete_queue(topic)
        assert events.next("problem")["error"]["code"] == "unknown_queue"


def test_a_dead_job_is_shown_from_its_copy(visitor, admin, servers, topic):
    kill_jobs(admin, servers, topic, topic)
    admin.alter_topic(topic, retention="1s")
    wait_for(lambda: all(job.record for job in admin.jobs(topic)), PATIENCE, "the copies")
    admin.delete_records(topic, 0, 3)
    with visitor.stream("queues", name=topic) as events:
        dead = events.next("dead", lambda jobs: all(job["record"] for job in jobs))
    assert dead[0]["record"]["value"]["text"] == "cat.jpg"
    assert visitor.get("record", name=topic, partition=0, offset=0, queue=topic).json["value"][0]["text"] == "cat.jpg"


def test_a_visitor_sees_only_queues_with_both_rights(lab, shared):
    own, secret = lab.topic(), lab.topic("secret")
    for queue, topic in (("mine", own), ("mine-too", secret), ("secret", own)):
        lab.admin.declare_queue(queue, topic)
    visitor = Visitor(shared).sign_in(lab.user(read=own, group="mine*"))
    with visitor.stream("queues") as events:
        assert [one["name"] for one in events.next("queues")] == ["mine"]
        assert "secret" not in events.text
    with visitor.stream("queues", name="mine-too") as events:
        assert events.next("problem")["error"]["code"] == "forbidden"
    assert visitor.post("discard", name="mine-too", jobs=None).status == 403


@pytest.mark.timeout(300)
def test_a_person_redrives_and_discards(person, console, admin, servers, topic):
    def look(name):
        for width in (360, 1360):
            person.page.set_viewport_size({"width": width, "height": 800})
            assert person.page.evaluate(CUT_OFF) == []
            person.page.screenshot(path=SCREENSHOTS / f"{name}-{width}.png", full_page=True)

    kill_jobs(admin, servers, IMAGE, topic)
    person.page.goto(console.link().replace("/#", "/queues#"))
    person.sees(f"{IMAGE}{topic}110130", "tbody")
    look("queues")
    person.follow(IMAGE)
    person.sees(f"{IMAGE}{SCRIPT}1{IMAGE}", "[aria-label='Dead jobs']")
    look("queue")
    person.press(f"{topic}/0/1")
    person.sees(SCRIPT, "dialog [aria-label=Value]")
    person.escape()
    person.press("Redrive")
    person.sees(f"Redrive the job {topic}/0/0 of {IMAGE}?", "dialog")
    look("redrive")
    person.press("Redrive")
    person.sees("1 job was redriven.")
    person.page.locator("dialog").wait_for(state="detached")
    person.press("Discard all")
    person.press("Discard")
    person.sees("2 jobs were discarded.")
    person.sees("No job is dead.")
    assert admin.describe_queue(IMAGE).waiting == 2
