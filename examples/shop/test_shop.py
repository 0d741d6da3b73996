"""The whole shop against a real node. Run `pytest` in this folder."""

import json
from pathlib import Path

import api
import invoices
import pytest
from fastapi.testclient import TestClient
from set_up import set_up

ORDERS = [json.loads(line) for line in Path(__file__).with_name("orders.jsonl").read_bytes().splitlines()]


@pytest.fixture
def shop(zbroker_node, monkeypatch):
    monkeypatch.setenv("ZBROKER_SERVERS", zbroker_node.servers)
    monkeypatch.setenv("ZBROKER_KEY", zbroker_node.key)
    monkeypatch.delenv("ZBROKER_ARCHIVE", raising=False)
    set_up(zbroker_node.admin)
    with TestClient(api.app) as client:
        yield client


def test_orders_become_invoices_and_daily_revenue(shop, tmp_path):
    assert shop.get("/revenue").json() == []
    assert shop.post("/orders", json=ORDERS[0] | {"items": []}).status_code == 422
    for order in [*reversed(ORDERS), ORDERS[0]]:  # late orders, and a client that retries
        assert shop.post("/orders", json=order).status_code == 201

    folder = tmp_path / "invoices"
    invoices.work(folder, until_empty=True)
    assert sorted(path.stem for path in folder.iterdir()) == [order["id"] for order in ORDERS]
    assert (folder / "A-1001.txt").read_text(encoding="utf-8").endswith("Total: 20.15 EUR\n")

    assert shop.get("/revenue").json() == [
        {"day": "2026-03-02", "orders": 3, "revenue": "63.44"},
        {"day": "2026-03-03", "orders": 2, "revenue": "39.30"},
        {"day": "2026-03-04", "orders": 1, "revenue": "20.10"},
    ]
