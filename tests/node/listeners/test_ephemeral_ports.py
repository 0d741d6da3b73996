"""Ports that any program may have when a node starts."""

from __future__ import annotations

from pathlib import Path

import pytest

from zbroker.node.listeners import ephemeral_ports


@pytest.mark.parametrize(
    ("base", "reserved", "said"),
    [
        (5550, "", ""),
        (37000, "", "ports 37000, 37001, 37002 and 37003 are among those that this system gives"),
        (32765, "", "port 32768 is among those that this system gives to outgoing connections (32768 to 60999)"),
        (37000, "37000-37003,8080", ""),
    ],
)  # fmt: skip
def test_ports_that_the_system_gives_away(tmp_path: Path, base: int, reserved: str, said: str) -> None:
    (tmp_path / ephemeral_ports.RANGE).write_text("32768\t60999\n")
    (tmp_path / ephemeral_ports.RESERVED).write_text(f"{reserved}\n")
    found = ephemeral_ports.warning(range(base, base + 4), tmp_path)
    assert found.startswith(said) if said else not found


def test_where_the_system_does_not_say_the_range_of_the_rfc_counts(tmp_path: Path) -> None:
    assert not ephemeral_ports.warning([49151], tmp_path / "none")
    assert ephemeral_ports.warning([49152], tmp_path / "none").endswith("Use ports below 49152")  # without `sysctl`
