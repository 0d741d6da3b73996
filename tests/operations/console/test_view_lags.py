"""Which lags of views the console shows, although views commit seldom."""

import asyncio

import pytest
from operations.console.stored_views import store_view
from support.patience import PATIENCE

from zbroker.operations.console import view_lags
from zbroker.operations.console.apps import describe_view
from zbroker.operations.console.client import Clients
from zbroker.shared.security.keys import find_key


@pytest.mark.parametrize(
    ("worker", "every", "behind_s", "shown"),
    [
        pytest.param("running", 0, 3600, (None, 3600), id="recent records"),
        pytest.param("running", 5000, 3600, (None, 3605), id="a short pause"),
        pytest.param("running", 0, 1e-6, (82, None), id="overdue records"),
        pytest.param("running", 60_000, 3600, (82, None), id="a long pause"),
        pytest.param("stopped", 0, 3600, (82, None), id="stopped"),
    ],
)
def test_a_lag_is_left_out_only_while_its_records_may_be_done(
    servers, admin, producer, topic, monkeypatch, worker, every, behind_s, shown
):
    async def look():
        async with Clients(servers, PATIENCE).open(find_key(None)) as client:
            [group] = await client.without_unknown_lags([await client.describe_group(view)])
        found = describe_view(view, [], [group])
        return found["lag"], found["behind_at_most"]

    monkeypatch.setattr(view_lags, "BEHIND_S", behind_s)
    monkeypatch.setattr("zbroker.operations.console.client.OPTIONAL_TIMEOUT", PATIENCE)
    store_view(servers, admin, view := f"{topic}-total", topic, worker, every)
    assert asyncio.run(look()) == (0, None)
    producer.send_many(topic, [b"1"] * 82).result(PATIENCE)
    assert asyncio.run(look()) == shown
