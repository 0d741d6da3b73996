"""Each vehicle's speed and battery for each minute, and an alarm for a low battery, whenever the vehicle uploads."""

from msgspec import Struct

from zbroker.streams import App, count, least, mean, tumbling


class Reading(Struct):
    battery: float
    speed: float | None = None  # missing until the GPS has a fix


app = App("vehicle-minutes", on_error="vehicles-rejected")
readings = app.stream("vehicles", Reading)
readings.alarm("battery", below=20, after="5m").to("vehicle-alarms")
minutes = readings.window(tumbling("1m"), timestamp="start")
minutes.aggregate(readings=count(), speed=mean("speed"), battery=least("battery")).to("vehicle-minutes")
