"""Fixtures for the tests of the pure MQTT server."""

from __future__ import annotations

import pytest
from gateways.mqtt.harness import Rig


@pytest.fixture
def new_rig():
    """Takes the arguments of `Rig`. Its servers end with the test."""
    rigs = []

    def make(*arguments, **options):
        rigs.append(Rig(*arguments, **options))
        return rigs[-1]

    yield make
    for rig in rigs:
        rig.close()


@pytest.fixture
def rig(new_rig):
    """One server without keys or routes."""
    return new_rig()
