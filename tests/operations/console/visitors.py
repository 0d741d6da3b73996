"""Visitors of a console: one that speaks HTTP, and a person with a browser and only a keyboard."""

from __future__ import annotations

import contextlib
import http.client
import json
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

from support.patience import PATIENCE

from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import wait_for

HOSTILE = ("<img src=x onerror=alert(1)>", "</script><script>alert(1)</script>")
SCREENSHOTS = Path(__file__).parents[3] / "screenshots"
CUT_OFF = """() => [...document.querySelectorAll("html, .card, dialog")]
    .filter(one => one.scrollWidth > one.clientWidth + 1).map(one => one.textContent.slice(0, 60))"""


class Answer(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class Events:
    """A stream of server-sent events."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self.response, self.last_id, self.text = response, "", ""

    def next(self, name: str, holds: Any = lambda _: True) -> Any:
        """The data of the next event with a name, for which a condition holds."""
        fields = {}
        for line in self.response:
            self.text += line.decode()
            field, _, fields[field] = line.decode().rstrip("\n").partition(": ")
            self.last_id = fields.get("id", self.last_id)
            if field == "data" and fields["event"] == name and holds(data := json.loads(fields["data"])):
                return data
        raise EOFError(f"the stream ended before the event {name}")

    def page(self) -> Any:
        return self.next("page", lambda page: page["done"])


class Visitor:
    """Sends what the console's own pages send. A header that is given as None is left out."""

    def __init__(self, console: ConsoleProcess) -> None:
        self.console = console
        self.headers = {"Origin": console.url, "Content-Type": "application/json", "X-Zbroker-Console": ""}

    def sign_in(self, key: Path | None = None) -> Visitor:
        body = {"key": key.read_text()} if key else {"token": self.console.link().partition("=")[2]}
        answer = self.post("sign-in", **body)
        assert answer.status == 200, answer.body
        self.cookie = answer.headers["set-cookie"]
        self.headers |= {"Cookie": self.cookie.partition(";")[0], "X-Zbroker-Console": answer.json["proof"]}
        return self

    @contextlib.contextmanager
    def _open(self, method: str, path: str, body: Any, headers: dict[str, Any]) -> Iterator[http.client.HTTPResponse]:
        connection = http.client.HTTPConnection("127.0.0.1", self.console.port, timeout=PATIENCE)
        if self.console.url.startswith("https"):
            trust = ssl.create_default_context(cafile=self.console.log.with_name("cert.pem"))
            connection = http.client.HTTPSConnection("127.0.0.1", self.console.port, timeout=PATIENCE, context=trust)
        with contextlib.closing(connection):
            connection.request(method, path, body, {k: v for k, v in (self.headers | headers).items() if v is not None})
            with connection.getresponse() as response:
                yield response

    def ask(self, method: str, path: str, body: Any = None, **headers: Any) -> Answer:
        with self._open(method, path, body, headers) as response:
            return Answer(response.status, response.headers, response.read())

    def get(self, what: str, **parameters: Any) -> Answer:
        return self.ask("GET", f"/api/{what}?{urlencode(parameters)}")

    def post(self, what: str, **body: Any) -> Answer:
        return self.ask("POST", f"/api/{what}", json.dumps(body))

    @contextlib.contextmanager
    def stream(self, page: str, last_id: str = "", **parameters: Any) -> Iterator[Events]:
        path = f"/api/stream?{urlencode({'page': page, **parameters})}"
        with self._open("GET", path, None, {"Last-Event-ID": last_id}) as response:
            assert response.status == 200, response.read()
            yield Events(response)

    def flow(self) -> Any:
        with self.stream("flow") as events:
            return events.next("flow")

    def records(self, topic: str, **query: Any) -> contextlib.AbstractContextManager[Events]:
        return self.stream("topic", name=topic, records="true", **query)

    def page(self, topic: str, **query: Any) -> Any:
        with self.records(topic, **query) as events:
            return events.page()


class Person:
    """Reaches everything with the Tab key. `errors` has what scripts threw, alerts, and breaches of the policy."""

    def __init__(self, page: Any) -> None:
        self.page, self.errors = page, []
        page.set_default_timeout(PATIENCE * 1000)
        page.on("pageerror", lambda error: self.errors.append(error.stack or str(error)))
        page.on("dialog", lambda dialog: (self.errors.append("an alert"), dialog.dismiss()))
        page.on("console", self._on_log)

    def _on_log(self, line: Any) -> None:
        if line.type == "error" and "Failed to load resource" not in line.text:
            self.errors.append(line.text)

    @property
    def front(self) -> Any:
        """The open dialog, or else the page."""
        return self.page.locator("dialog[open], body:not(:has(dialog[open]))")

    def visit(self, console: ConsoleProcess, path: str) -> None:
        self.page.goto(console.link().replace("/#", f"{path}#"))

    def look(self, name: str) -> None:
        """Checks that the page fits a phone and a laptop, and keeps a screenshot of each."""
        for width in (360, 1280):
            self.page.set_viewport_size({"width": width, "height": 800})
            wait_for(lambda: not self.page.evaluate(CUT_OFF), PATIENCE, "the page to fit its window")
            self.page.screenshot(path=SCREENSHOTS / f"{name}-{width}.png")

    def reach(self, target: Any) -> None:
        way = """one => one === document.activeElement ? "" :
            one.compareDocumentPosition(document.activeElement) & Node.DOCUMENT_POSITION_FOLLOWING ? "Shift+Tab" : "Tab"
        """
        for _ in range(80):
            if not (key := target.evaluate(way)):
                return
            self.page.keyboard.press(key)
        raise AssertionError(f"Tab does not reach {target}")

    def press(self, name: Any, role: str = "button") -> None:
        self.reach(self.front.get_by_role(role, name=name, exact=True, disabled=False).first)
        self.page.keyboard.press("Enter")

    def follow(self, name: str) -> None:
        self.press(name, "link")

    def type(self, label: str, text: str) -> None:
        self.reach(self.front.get_by_role("textbox", name=label).last)
        self.page.keyboard.press("ControlOrMeta+A")
        self.page.keyboard.press("Delete")
        self.page.keyboard.type(text)

    def choose(self, label: str, beginning: str) -> None:
        self.reach(self.front.get_by_role("combobox", name=label).last)
        self.page.keyboard.type(beginning)

    def escape(self) -> None:
        self.page.keyboard.press("Escape")
        self.page.locator("dialog").wait_for(state="detached")

    def sees(self, text: Any, where: str = "body") -> None:
        from playwright.sync_api import expect

        expect(self.page.locator(where).first).to_contain_text(text, timeout=PATIENCE * 1000)
