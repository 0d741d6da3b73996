"""The pages of the guide to views in Chromium, behind a running view."""

import re
import textwrap

import pytest
from docs.pages import DOCS, examples
from support.patience import PATIENCE
from support.view_checks import Sent, ViewProcess

from zbroker.testing.nodes import wait_for
from zbroker.testing.web import WebProcess

pytestmark = [pytest.mark.slow, pytest.mark.keyless("the page has no key")]

TOTAL = DOCS.parent / "examples/total"
OVERDUE = DOCS.parent / "examples/overdue"
GUIDE = (DOCS / "guides/views.md").read_text(encoding="utf-8")
TOTAL_SCRIPT, OVERDUE_SCRIPT = [example.text for example in examples(GUIDE) if example.kind == "js"]
SQL = "select count(*) as sales, sum(euros) as euros from sales"


def test_the_page_follows_the_total(browser, node, tmp_path):
    assert textwrap.indent(TOTAL_SCRIPT, "  ") in (TOTAL / "index.html").read_text(encoding="utf-8")
    assert f'view run total "{SQL}"' in GUIDE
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


def test_the_page_lists_the_overdue_orders(browser, node, tmp_path):
    assert textwrap.indent(OVERDUE_SCRIPT, "  ") in (OVERDUE / "index.html").read_text(encoding="utf-8")
    sql = re.search(r'view run overdue "([^"]*)"', GUIDE)[1].replace("\\\n", "")
    changes = [(3, "open", [3]), (2, "open", [2, 3]), (1, "open", [1, 2, 3]), (3, "shipped", [1, 2])]
    with Sent(node.servers) as sent:
        sent.create("orders", 1, cleanup="compact")
        with (
            ViewProcess(tmp_path, node.servers, {"overdue": {"sql": sql}}) as worker,
            WebProcess(tmp_path, node.servers, "--static", OVERDUE) as web,
            browser.new_context() as context,
        ):
            assert worker.rows("overdue") == []
            page = context.new_page()
            page.goto(web.url)
            for order, status, ids in changes:
                sent.send("orders", order, {"id": order, "day": f"2026-03-0{order}", "status": status})
                lines = [f"Order {number} of 2026-03-0{number}" for number in ids]
                wait_for(lambda lines=lines: page.locator("li").all_inner_texts() == lines, PATIENCE, f"{lines}")
