"""The HTTP port: which names it answers to, and what strangers can make of it."""

from __future__ import annotations

import contextlib
import json
import socket
import struct
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from zbroker.base import http_server
from zbroker.node.monitoring import http
from zbroker.node.monitoring.http import HttpServer
from zbroker.node.monitoring.metrics import NodeMetrics, with_age
from zbroker.protocol.messages import Finding
from zbroker.testing.nodes import NodeProcess, free_ports, wait_for

SNAPSHOT = NodeMetrics(
    audit_events={"refused": 2},
    node="node1", state="serving", clients=0, subscriptions=0, partitions=(), counters={}, disk_full=False,
    controller=True, epoch=0, metadata_applied=0, peers={}, leaderless=0, nodes_down=0, groups=0, group_members=0,
    group_rebalances=0, group_commits=0, lags=(),
)  # fmt: skip


class Served:
    """An HTTP port that serves a snapshot.

    Attributes:
        events: what it told the log.
    """

    def __init__(self) -> None:
        self.port = free_ports(1)
        self.snapshot = SNAPSHOT
        self.events: list[dict[str, Any]] = []
        self.server = HttpServer(
            "127.0.0.1",
            self.port,
            lambda: self.snapshot,
            names=["Lab1.Example.org", "node1"],
            report=lambda event, /, **facts: self.events.append({"event": event, **facts}),
        )

    def ask(self, *headers: str, path: str = "/health", version: str = "HTTP/1.1", method: str = "GET") -> str:
        return ask(self.port, *headers, path=path, version=version, method=method)


@pytest.fixture
def served() -> Iterator[Served]:
    made = Served()
    yield made
    made.server.close()


def ask(
    port: int,
    *headers: str,
    path: str = "/health",
    version: str = "HTTP/1.1",
    method: str = "GET",
) -> str:
    """The whole answer to a request that has these headers and no others."""
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        request = "\r\n".join((f"{method} {path} {version}", *headers, "", ""))
        connection.sendall(request.encode("latin-1"))
        with connection.makefile("rb") as answer:
            return answer.read().decode()


@pytest.mark.slow
@pytest.mark.parametrize(
    "host",
    [
        "127.0.0.1", "127.0.0.1:5554", "192.168.1.11", "[::1]:5554", "[fe80::1]", "::1", "localhost", "LOCALHOST:80",
        "localhost.", "lab1.example.org:5554", "LAB1.example.ORG.", "node1", socket.gethostname(),
        f"{socket.gethostname().partition('.')[0]}.local:5554",
    ],
)  # fmt: skip
def test_the_node_s_own_names_are_answered_to(served: Served, host: str) -> None:
    assert served.ask(f"Host: {host}").startswith("HTTP/1.0 200 ")


@pytest.mark.slow
@pytest.mark.parametrize(
    "host",
    [
        "page.example", "page.example:5554", "127.0.0.1.page.example", "localhost.page.example", "lab1", "example.org",
        "[::1].page.example", "[page.example]", "127.0.0.1:80:90", "node1@page.example", "\x1b[31m", "\xe9", "x" * 5000,
    ],
    ids=lambda host: ascii(host)[:30],
)  # fmt: skip
@pytest.mark.parametrize("path", ["/metrics", "/health"])
def test_dns_rebinding_learns_nothing(served: Served, host: str, path: str) -> None:
    answer = served.ask(f"Host: {host}", path=path)
    status, _, rest = answer.partition("\r\n")
    assert status == "HTTP/1.0 421 Host Not In http_hosts"
    assert "add it to http_hosts" in rest
    assert "serving" not in answer
    assert "zbroker_" not in answer
    assert len(answer) < 1000
    assert answer.isascii()
    assert "\x1b" not in answer


@pytest.mark.slow
def test_the_name_to_add_is_one_that_the_configuration_takes(served: Served) -> None:
    answer = served.ask("Host: Lab2.example.org:20004")
    assert "'lab2.example.org' is not known" in answer
    assert served.events == [{"event": "http_host_refused", "host": "'lab2.example.org'"}]


@pytest.mark.parametrize("path", ["/health", "/metrics", "/other"])
@pytest.mark.parametrize("host", ["localhost", "page.example"])
def test_head_is_answered_like_get_without_a_body(served: Served, path: str, host: str) -> None:
    def headers(method: str) -> tuple[list[str], str]:
        head, _, body = served.ask(f"Host: {host}", path=path, method=method).partition("\r\n\r\n")
        return [line for line in head.splitlines() if not line.startswith("Date:")], body

    wanted, body = headers("GET")
    assert body
    assert headers("HEAD") == (wanted, "")


@pytest.mark.slow
def test_one_name_that_is_known_does_not_help_another(served: Served) -> None:
    assert " 421 " in served.ask("Host: localhost", "Host: page.example")


@pytest.mark.parametrize("version", ["HTTP/1.0", "HTTP/1.1"])
@pytest.mark.parametrize("headers", [(), ("Host:",)])
def test_a_request_without_a_name_comes_from_no_browser(served: Served, version: str, headers: tuple[str, ...]) -> None:
    assert " 200 " in served.ask(*headers, version=version)


@pytest.mark.slow
def test_no_page_of_another_origin_may_read_the_answer(served: Served) -> None:
    answer = served.ask("Host: 127.0.0.1", "Origin: http://page.example")
    assert " 200 " in answer
    assert "access-control" not in answer.lower()


@pytest.mark.slow
def test_the_log_tells_of_a_refused_name_once_a_minute(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(20):
        served.ask(f"Host: page{number}.example")
    assert served.events == [{"event": "http_host_refused", "host": "'page0.example'"}]
    later = time.monotonic() + http.REPORT_EVERY_S
    monkeypatch.setattr(http, "time", SimpleNamespace(monotonic=lambda: later))
    served.ask("Host: later.example")
    assert served.events[1:] == [{"event": "http_host_refused", "host": "'later.example'"}]


def test_a_client_that_disconnects_early_is_not_logged(
    served: Served, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    failed: list[object] = []
    handle_error = http._Server.handle_error

    def note(server: http._Server, request: Any, address: Any) -> None:
        handle_error(server, request, address)
        failed.append(address)

    monkeypatch.setattr(http._Server, "handle_error", note)

    def is_met() -> bool:
        with contextlib.closing(socket.create_connection(("127.0.0.1", served.port))) as hasty:
            # Closing resets the connection instead of ending it.
            hasty.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            hasty.sendall(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return bool(failed)

    wait_for(is_met)
    assert capfd.readouterr().err == ""


@pytest.mark.slow
def test_metrics_are_made_once_for_all_who_ask(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[NodeMetrics] = []
    monkeypatch.setattr(http, "exposition", lambda snapshot: made.append(snapshot) or b"text")
    for _ in range(3):
        assert served.ask("Host: localhost", path="/metrics").endswith("\r\n\r\ntext")
    served.snapshot = msgspec.structs.replace(SNAPSHOT, clients=1)
    served.ask("Host: localhost", path="/metrics")
    assert made == [SNAPSHOT, served.snapshot]


def test_a_node_answers_to_the_names_in_its_configuration(tmp_path: Path) -> None:
    node = NodeProcess(tmp_path, http=True)
    settings = json.loads(node.config.read_text(encoding="utf-8"))
    settings["cluster"]["nodes"]["node2"] = "machine2.example.org:5550"
    settings["cluster"]["voters"] = ["node1"]
    settings["http_hosts"] = ["lab1.example.org"]
    node.config.write_text(json.dumps(settings), encoding="utf-8")
    assert node.http_port is not None
    with contextlib.ExitStack() as stack:
        stack.callback(node.kill)
        node.start()
        for host in ("node1", "machine2.example.org", "lab1.example.org"):
            assert " 200 " in ask(node.http_port, f"Host: {host}", path="/metrics")
        assert " 421 " in ask(node.http_port, "Host: page.example")
        wait_for(lambda: "'page.example' are refused" in node.said(), what="the log")


# Health ---


@pytest.mark.parametrize(
    ("snapshot", "status"),
    [
        (SNAPSHOT, "200"),
        (with_age(SNAPSHOT, 3.0), "200"),
        (with_age(SNAPSHOT, 30.0), "503"),  # its reactor hangs, and this thread does not
        (msgspec.structs.replace(SNAPSHOT, stalled=12, peers={}), "503"),
        (msgspec.structs.replace(SNAPSHOT, stalled=12, peers={"node2": True}), "200"),
        (msgspec.structs.replace(SNAPSHOT, refuses=True), "503"),
        (msgspec.structs.replace(SNAPSHOT, disk_full=True), "503"),
    ],
)
def test_a_node_that_cannot_write_is_not_healthy(served: Served, snapshot: NodeMetrics, status: str) -> None:
    served.snapshot = snapshot
    assert served.ask("Host: node1").split()[1] == status


@pytest.mark.slow
def test_idle_connections_shut_nobody_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "REQUESTS_MAX", 3)
    served = Served()
    with contextlib.ExitStack() as stack:
        stack.callback(served.server.close)
        silent = [
            stack.enter_context(socket.create_connection(("127.0.0.1", served.port), timeout=10)) for _ in range(4)
        ]
        assert " 200 " in served.ask("Host: node1")
        assert [connection.recv(1) for connection in silent[:2]] == [b"", b""]
        silent[-1].sendall(b"GET /health HTTP/1.0\r\n\r\n")
        assert silent[-1].recv(12) == b"HTTP/1.0 200"


@pytest.mark.slow
def test_headers_past_the_limit_are_refused(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "HEADERS_BYTES_MAX", 1000)
    assert " 200 " in served.ask(*[f"Cookie: {'x' * 300}"] * 3)
    assert " 431 " in served.ask(*[f"Cookie: {'x' * 300}"] * 4)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/health", "/metrics"])
def test_no_page_quotes_a_record_or_a_programs_output(served: Served, path: str) -> None:
    codes = ("queue_dead_jobs", "schema_violations", "of_a_newer_node")
    findings = tuple(Finding(code, "tickets", "token=s3cret") for code in codes)
    served.snapshot = msgspec.structs.replace(SNAPSHOT, findings=findings)
    page = served.ask("Host: localhost", path=path)
    assert all(code in page for code in codes)
    assert "s3cret" not in page
