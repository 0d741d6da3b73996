"""The page of the guide to totals in Chromium, behind a running app."""

from pathlib import Path

import pytest
from support.patience import PATIENCE

from zbroker import Admin, Producer
from zbroker.streams import App, count, last, top
from zbroker.testing.web import WebProcess

pytestmark = [pytest.mark.slow, pytest.mark.keyless("the page has no key")]

RANKING = Path(__file__).parents[3] / "examples/ranking"


def test_the_page_follows_the_ranking(browser, node, tmp_path):
    app = App("zones", state_dir=tmp_path / "state")
    counts = app.stream("trips").key("zone").aggregate(zone=last("zone"), n=count())
    counts.key(lambda row: "all").aggregate(best=top(3, by="n")).to_table("best")
    with Admin(node.servers) as admin:
        admin.create_topic("trips")
    with (
        app.started(node.servers),
        WebProcess(tmp_path, node.servers, "--static", RANKING) as web,
        Producer(node.servers, serializer="json") as producer,
        browser.new_context() as context,
    ):
        page = context.new_page()
        page.goto(web.url)
        for zone, shown in [("Soho", "Soho: 1"), ("<b>", "<b>: 1"), ("<b>", "<b>: 2")]:
            producer.send("trips", {"zone": zone})
            page.get_by_text(shown).wait_for(timeout=PATIENCE * 1000)
        assert page.locator("li").all_inner_texts() == ["<b>: 2", "Soho: 1"]
