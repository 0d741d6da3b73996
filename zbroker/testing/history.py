"""The first release's name of `zbroker.testing.simulator.history`."""

from zbroker.testing.simulator.history import *  # noqa: F403
