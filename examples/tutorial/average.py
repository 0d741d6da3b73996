"""Each oven's average temperature over ten seconds."""

from zbroker.streams import App, count, mean, tumbling

app = App("oven-averages")
windows = app.stream("ovens").window(tumbling("10s"), timestamp="start")
windows.aggregate(readings=count(), celsius=mean("celsius")).to("averages")
