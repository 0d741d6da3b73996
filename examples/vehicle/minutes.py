"""Each vehicle's speed and battery for each minute. An upload that is up to three days late corrects its minutes."""

from zbroker.streams import App, count, least, mean, tumbling

app = App("vehicle-minutes", late="vehicles-too-late")
windows = app.stream("vehicles").window(tumbling("1m"), timestamp="start", allowed_lateness="3d")
windows.aggregate(readings=count(), speed=mean("speed"), battery=least("battery")).to("vehicle-minutes")
