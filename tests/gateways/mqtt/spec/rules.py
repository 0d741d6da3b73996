"""The numbered rules of OASIS's MQTT 3.1.1 and MQTT 5, and the mark with which a test names those that it checks.

An id is written without `MQTT-`. Versions are protocol levels, so 4 is MQTT 3.1.1. A rule is the server's unless it
stands in `CLIENTS` or `LEFT_OUT`. That includes the rules on a client's packets whose breach a server can see.
"""

from __future__ import annotations

import pytest

ALL = {
    4: """
        1.5.3-1..3 2.2.2-1..2 2.3.1-1..7
        3.1.0-1..2 3.1.2-1..24 3.1.3-1..11 3.1.4-1..5 3.2.0-1 3.2.2-1..6
        3.3.1-1..12 3.3.2-1..3 3.3.4-1 3.3.5-1..2 3.6.1-1
        3.8.1-1 3.8.3-1..4 3.8.4-1..6 3.9.3-1..2 3.10.1-1 3.10.3-1..2 3.10.4-1..6 3.12.4-1 3.14.1-1 3.14.4-1..3
        4.1.0-1..2 4.3.1-1 4.3.2-1..2 4.3.3-1..2 4.4.0-1 4.5.0-1..2 4.6.0-1..6 4.7.1-1..3 4.7.2-1 4.7.3-1..4 4.8.0-1..2
        6.0.0-1..4 7.0.0-1..2 7.1.1-1 7.1.2-1
    """,
    5: """
        1.5.4-1..3 1.5.5-1 1.5.7-1 2.1.3-1 2.2.1-2..6 2.2.2-1
        3.1.0-1..2 3.1.2-1..30 3.1.3-1..12 3.1.4-1..6 3.2.0-1..2 3.2.2-1..22
        3.3.1-1..13 3.3.2-1..20 3.3.4-1..10 3.4.2-1..3 3.5.2-1..3 3.6.1-1 3.6.2-1..3 3.7.2-1..3
        3.8.1-1 3.8.3-1..5 3.8.4-1..8 3.9.2-1..2 3.9.3-1..2 3.10.1-1 3.10.3-1..2 3.10.4-1..6 3.11.2-1..2 3.11.3-1..2
        3.12.4-1 3.14.0-1 3.14.1-1 3.14.2-1..4 3.14.4-1..3 3.15.1-1 3.15.2-1..3
        4.1.0-1..2 4.2-1 4.3.1-1 4.3.2-1..5 4.3.3-1..13 4.4.0-1..2 4.5.0-1..2 4.6.0-1..6
        4.7.0-1 4.7.1-1..2 4.7.2-1 4.7.3-1..4 4.8.2-1..6 4.9.0-1..3 4.12.0-1..7 4.12.1-1..2 4.13.1-1 4.13.2-1
        6.0.0-1..4
    """,
}
CLIENTS = {
    4: "2.3.1-2 3.1.2-23 3.14.4-1..2 4.5.0-2 6.0.0-3 7.1.2-1",
    5: """
        3.1.2-20..21 3.1.2-30 3.2.2-4..5 3.2.2-11 3.2.2-14 3.2.2-18 3.2.2-21 3.3.2-10 3.3.4-7..8
        4.5.0-2 4.6.0-1..4 4.12.0-3 4.12.1-1 6.0.0-3
    """,
}
LEFT_OUT = {
    "there is no enhanced authentication": {5: "3.15.2-1..3 4.12.0-2 4.12.0-4..5 4.12.1-2"},
    "for servers without wildcards, QoS 2 or retained messages": {4: "3.8.3-2", 5: "3.2.2-9..10 3.2.2-12..13"},
    "for servers that send a copy for each matching filter": {5: "3.3.4-5"},
    "for servers that connect to other brokers": {4: "7.0.0-1"},
}


def ids_in(text):
    """Returns the ids in a text, in which `3.1.0-1..2` stands for two."""
    found = set()
    for word in text.split():
        section, _, numbers = word.partition("-")
        first, _, last = numbers.partition("..")
        found.update(f"{section}-{number}" for number in range(int(first), int(last or first) + 1))
    return found


def rules(both="", *, v4="", v5=""):
    """Marks a test with its rules, and runs it with each `version` that has any. `both` have one id in both."""
    by_version = {version: ids for version, own in ((4, v4), (5, v5)) if (ids := ids_in(f"{both} {own}"))}

    def mark(test):
        test.rules = by_version
        return pytest.mark.parametrize("version", list(by_version))(test)

    return mark
