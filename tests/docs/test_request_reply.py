"""The recipe for request and reply in docs/guides/request-reply.md loses no reply."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.patience import PATIENCE

from zbroker import Admin, Consumer, Producer
from zbroker.testing.nodes import running_node

PAGE = Path(__file__).parents[2] / "docs/guides/request-reply.md"


@pytest.mark.processes
def test_every_request_gets_its_own_reply(tmp_path):
    recipe = {}
    exec(re.search(r"```py\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)[1], recipe)

    # A consumer's first reply is at risk, so there are many consumers.
    def ask_five(asker):
        with Consumer(node.servers, "replies") as replies:
            return [recipe["ask"](producer, replies, f"q{asker}.{number}", PATIENCE) for number in range(5)]

    with running_node(tmp_path) as node, Admin(node.servers) as admin, Producer(node.servers) as producer:
        admin.create_topics(["requests", "replies"], partitions=2, fsync="never")
        requests = Consumer(node.servers, "requests", group="answers", start="earliest")
        with requests, ThreadPoolExecutor(5) as threads:
            answering = threads.submit(recipe["answer"], producer, requests)
            try:
                answers = list(threads.map(ask_five, range(40)))
            finally:
                requests.wakeup()
            answering.result(PATIENCE)

    assert answers == [[f"Q{asker}.{number}".encode() for number in range(5)] for asker in range(40)]
