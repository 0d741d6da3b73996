"""Stream processing: windows, joins and state in plain Python, exactly once. `docs/guides/streams.md` is the guide.

from zbroker.streams import App, mean, tumbling

app = App("climate")
app.stream("readings").key("sensor").window(tumbling("1m")).aggregate(celsius=mean("celsius")).to("minutes")
app.run()
"""

from zbroker.client.records import Record
from zbroker.errors import AppFailed, InvalidApp
from zbroker.streams.admin import AppAdmin
from zbroker.streams.aggregates import (
    count,
    distinct,
    first,
    fold,
    greatest,
    last,
    least,
    mean,
    quantile,
    stddev,
    top,
    total,
)
from zbroker.streams.app import App
from zbroker.streams.functions import Out, State, Timer
from zbroker.streams.operators.join import Pair
from zbroker.streams.simulation import AppSimulation
from zbroker.streams.stream import Stream, Table
from zbroker.streams.windows import hopping, session, tumbling

__all__ = [
    "App",
    "AppAdmin",
    "AppFailed",
    "AppSimulation",
    "InvalidApp",
    "Out",
    "Pair",
    "Record",
    "State",
    "Stream",
    "Table",
    "Timer",
    "count",
    "distinct",
    "first",
    "fold",
    "greatest",
    "hopping",
    "last",
    "least",
    "mean",
    "quantile",
    "session",
    "stddev",
    "top",
    "total",
    "tumbling",
]  # fmt: skip
