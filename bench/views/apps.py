"""The stream apps that equal two of the queries. An app's join differs from SQL's, because its pairs are final."""

from __future__ import annotations

from zbroker.streams import App, count, mean, tumbling

counts = App("counts_app")
counts.stream("counts_input").aggregate(n=count()).to_table("counts_app")

minutes = App("minutes_app")
_windows = minutes.stream("minutes_input").window(tumbling("1m"))
_windows.aggregate(n=count(), value=mean("celsius")).changes().to_table("minutes_app")
