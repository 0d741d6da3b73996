"""The pages of the flow, of an app and of a view, with real programs. `plant/test_flow.py` has every kind of part."""

import contextlib
import re
import subprocess
import sys

import pytest
from operations.console.visitors import CUT_OFF, HOSTILE, Visitor
from support.patience import PATIENCE

from zbroker import Admin, Producer, UnknownTopic
from zbroker.streams import App, count, tumbling
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.slow

MARKUP = "".join(HOSTILE)
SQL = f"select _key as press, count(*) as parts, '{MARKUP}' as remark from scrap group by all"
PLACES = "parts => Object.fromEntries(parts.map(one => [one.title, [one.offsetLeft, one.offsetTop]]))"


def part(person, kind, name):
    return person.page.locator(f".part.{kind}").filter(has=person.page.get_by_text(name, exact=True))


def choose(person, kind, name):
    person.reach(part(person, kind, name))
    person.page.keyboard.press("Enter")


def test_a_person_finds_out_why_a_number_has_stopped(person, console, servers, admin, tmp_path, monkeypatch):
    page = person.page
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path))
    meters = [f"meter-{number:02}" for number in range(20)]
    for name in ("strokes", "scrap", "counts", "doors", "open", *meters):
        admin.create_topic(name, retention="forever", retention_size="unlimited")
    app = App("quality", servers, state_dir=tmp_path)
    app.stream("strokes").filter(lambda stroke: stroke["force"] > 80).to("scrap")
    app.stream("scrap").window(tumbling("1h")).aggregate(n=count()).to("counts")
    app.stream("doors").to("open")
    with contextlib.ExitStack() as stack:
        press = stack.enter_context(Producer(servers, client_id=MARKUP, serializer="json"))
        running = stack.enter_context(contextlib.ExitStack())
        running.enter_context(app.started())
        command = [sys.executable, "-m", "zbroker", "view", "run", "wall", SQL, "--servers", servers]
        view = stack.enter_context(subprocess.Popen(command))
        stack.callback(view.kill)
        press.send("strokes", {"force": 99}, "press-1").result()
        page.goto(console.link().replace("/#", "/view?name=wall#"))
        person.sees(SQL, "pre")
        press.send("strokes", {"force": 90}, "press-1").result()
        person.sees(re.compile(rf"press-1\s*press-1\s*2\s*{re.escape(MARKUP)}"), "[role=rowgroup]")
        assert page.locator("[role=rowgroup] .record").count() == 1
        person.sees(re.compile(r"Last refresh\s*(now|\d+ s ago)"))

        page.goto(f"{console.url}/app?name=quality")
        person.sees(re.compile(r"reads\s*strokes\s*writes\s*scrap.*scrap/0"), "[aria-label='Pipeline scrap']")
        person.sees("takes any record", "[aria-label='Pipeline counts']")

        page.goto(f"{console.url}/flow")
        person.sees("20 topics", ".part.folded")
        person.sees(MARKUP, ".part.writer")
        part(person, "topic", "counts").wait_for()
        # The app reads its own output, which is a cycle.
        wait_for(lambda: page.locator(".picture path").count() == 9, PATIENCE, "all arrows")
        page.locator("[aria-label='Needs a look']").wait_for(state="detached")
        places = page.locator(".part").evaluate_all(PLACES)

        running.close()
        person.sees(re.compile(r"quality\s*app\s*■ stopped"), ".part.marked")
        choose(person, "topic", "wall")
        person.sees(re.compile(r"quality app\s*■ stopped No worker is running"), "[aria-label='Fed by'] tbody tr")
        fed_by = page.locator("[aria-label='Fed by'] tbody .name").all_inner_texts()
        assert fed_by == ["quality", "wall", "scrap", "strokes", MARKUP]
        assert sorted(page.locator(".part.faded b").all_inner_texts()) == ["counts", "doors", "meter-*", "open"]
        assert [*page.locator(".part").evaluate_all(PLACES).values()] == [*places.values()]
        assert page.locator("main img, main script").count() == 0
        for width in (360, 1024):
            page.set_viewport_size({"width": width, "height": 800})
            wait_for(lambda: not page.evaluate(CUT_OFF), PATIENCE, "the page to fit its window")

        page.keyboard.press("Escape")
        person.sees("quality", "[aria-label='Needs a look']")
        choose(person, "topic", "meter-*")
        person.follow("meter-07")
        person.sees("No writer is known")
        person.follow("Open the topic meter-07")
        person.sees("meter-07", "h1")

        page.goto(f"{console.url}/topic?name=scrap")
        person.press("Delete")
        person.sees(
            re.compile(r"written by: quality app.* read by: (quality app|wall view){2}These depend.*wall topic"),
            "dialog",
        )

        admin.delete_topic("scrap")
        admin.delete_topic("strokes")
        with pytest.raises(UnknownTopic):
            press.send("strokes", {"force": 90}, "press-1").result()
        page.set_viewport_size({"width": 360, "height": 800})
        page.goto(f"{console.url}/flow")
        person.sees(re.compile(r"scrap topic.*missing"), "[aria-label='Needs a look']")
        assert page.locator(".troubled").bounding_box()["y"] < page.locator(".picture").bounding_box()["y"]

        def arrows():
            return {(one["source"].partition(":")[0], one["target"]) for one in visitor.flow()["arrows"]}

        visitor = Visitor(console).sign_in()
        needed = {("writer", "topic:strokes"), ("topic", "group:wall")}
        wait_for(lambda: needed <= arrows(), PATIENCE, "the arrows of the deleted topics")

        view.kill()
        page.goto(f"{console.url}/view?name=wall")
        person.sees("stopped It is connected to no node", ".notice")

        page.goto(f"{console.url}/view?name=strokes")
        person.sees("strokes", "[role=alert]")
        page.goto(f"{console.url}/app?name=nothing")
        person.sees("there is no app 'nothing'", "[role=alert]")


def test_a_finding_marks_its_part_and_is_one_link_away(person, console, admin, producer, topic):
    admin.set_schema(topic, {"properties": {"celsius": {"type": "number"}}}, mode="warn")
    producer.send(topic, '{"celsius": "hot"}').result()
    person.page.goto(console.link().replace("/#", "/flow#"))
    person.sees(re.compile(f"{topic} topic.*problem"), "[aria-label='Needs a look']")
    person.page.get_by_role("link", name="schema_violations").click()
    person.sees(f"not fit the schema of {topic}", ".notice[aria-current]")


def test_a_visitor_sees_only_the_parts_that_its_key_may_see(lab, shared):
    own, secret = lab.topic("own"), lab.topic("secret")
    key = lab.user(read=own, write=own, group="mine")
    with contextlib.ExitStack() as stack:
        admin = stack.enter_context(Admin(lab.servers, PATIENCE, key=lab.key))
        for client_id, writer_key, names in (("mine", key, [own]), ("hidden", lab.key, [own, secret])):
            producer = stack.enter_context(Producer(lab.servers, key=writer_key, client_id=client_id))
            for name in names:
                producer.send(name, b"").result()
        admin.reset_group("mine", "earliest", [own, secret])
        admin.reset_group("hidden", "earliest", [own])
        admin.declare_queue("hidden", own)
        answers = [Visitor(shared).sign_in(one).flow() for one in (key, lab.key)]
    seen, everything = ({(one["kind"], one["name"]) for one in answer["parts"]} for answer in answers)
    assert seen == {("topic", own), ("writer", "mine"), ("group", "mine")}
    assert everything - seen >= {("topic", secret), ("writer", "hidden"), ("group", "hidden"), ("queue", "hidden")}
    assert not re.search("secret|hidden", str(answers[0]))
    assert [answer["only_own"] for answer in answers] == [True, False]


def test_a_tall_plant_of_20_parts_fits_a_laptops_window(person, tmp_path):
    with (
        running_node(tmp_path, topics={"fsync": "never"}) as node,
        Admin(node.servers) as admin,
        ConsoleProcess(tmp_path, node.servers) as console,
    ):
        for topic in ("ovens", "presses", "meters", "doors", "scales"):
            admin.create_topic(topic)
            for reader in ("archive", "display", "report"):
                admin.reset_group(f"{reader}-{topic}", "earliest", [topic])
        page = person.page
        page.set_viewport_size({"width": 1440, "height": 900})
        page.goto(console.link().replace("/#", "/flow#"))
        wait_for(lambda: page.locator(".part").count() == 20, PATIENCE, "all parts")
        overflow = "one => [one.scrollWidth - one.clientWidth, one.scrollHeight - one.clientHeight]"
        assert [page.locator(one).evaluate(overflow) for one in (".picture", "html")] == [[0, 0], [0, 0]]
        page.goto("about:blank")  # before its console ends
