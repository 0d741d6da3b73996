"""The page of the guide to views in Chromium, behind a running view."""

import textwrap

import pytest
from docs.pages import DOCS, examples
from support.patience import PATIENCE
from support.view_checks import Sent, ViewProcess

from zbroker.testing.web import WebProcess

pytestmark = [pytest.mark.slow, pytest.mark.keyless("the page has no key")]

TOTAL = DOCS.parent / "examples/total"
SQL = "select count(*) as sales, sum(euros) as euros from sales"


def test_the_page_follows_the_total(browser, node, tmp_path):
    guide = (DOCS / "guides/views.md").read_text(encoding="utf-8")
    [script] = [example.text for example in examples(guide) if example.kind == "js"]
    assert textwrap.indent(script, "  ") in (TOTAL / "index.html").read_text(encoding="utf-8")
    assert f'view run total "{SQL}"' in guide
    with Sent(node.servers) as sent:
        sent.create("sales", 1, retention="forever")
        with WebProcess(tmp_path, node.servers, "--static", TOTAL) as web, browser.new_context() as context:
            page = context.new_page()
            with page.expect_response(lambda response: "/events" in response.url and response.status == 404):
                page.goto(web.url)
            with ViewProcess(tmp_path, node.servers, {"total": {"sql": SQL}}):
                for euros, shown in [(12, "1 sales, 12 €"), (30, "2 sales, 42 €")]:
                    sent.send("sales", "north", {"euros": euros})
                    page.get_by_text(shown).wait_for(timeout=PATIENCE * 1000)
            node.admin.delete_topic("total")
            page.get_by_text("No sales yet").wait_for(timeout=PATIENCE * 1000)
