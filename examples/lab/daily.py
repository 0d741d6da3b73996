"""Each logger's lowest, mean and highest temperature of each local day."""

from zbroker.streams import App, count, greatest, least, mean, tumbling

app = App("daily")
days = app.stream("readings").window(tumbling("1d", tz="Europe/Berlin"), timestamp="start")
days.aggregate(readings=count(), low=least("celsius"), mean=mean("celsius"), high=greatest("celsius")).to("days")
