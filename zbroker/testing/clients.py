"""The first release's name of `zbroker.testing.simulator.clients`."""

from zbroker.testing.simulator.clients import *  # noqa: F403
