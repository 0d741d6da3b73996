"""How the clients' threads end a wait of Celery's loop."""

import select

import pytest
from support.patience import PATIENCE

from zbroker.celery.waker import Waker


@pytest.mark.parametrize("calls", [1, 1000])
def test_one_wait_takes_all_calls(calls):
    waker = Waker()
    for _ in range(calls):
        waker.wake()
    assert select.select([waker.reader], [], [], PATIENCE)[0]
    waker.wait(PATIENCE)
    assert not select.select([waker.reader], [], [], 0)[0]
