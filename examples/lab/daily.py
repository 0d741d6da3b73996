"""Each logger's lowest, mean and highest temperature of each local day."""

from zbroker.streams import App, count, greatest, least, mean, tumbling

app = App("daily")
# Files arrive one after the other. Without the grace, the first file would close yesterday for the others.
days = app.stream("readings").window(tumbling("1d", tz="Europe/Berlin", grace="2h"), timestamp="start")
days.aggregate(readings=count(), low=least("celsius"), mean=mean("celsius"), high=greatest("celsius")).to("days")
