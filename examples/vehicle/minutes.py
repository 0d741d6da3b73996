"""Each vehicle's speed and battery for each minute. An upload that is up to 30 days late corrects its minutes."""

from datetime import UTC, datetime

from msgspec import Struct

from zbroker import Record
from zbroker.streams import App, State, count, least, mean, tumbling


class Reading(Struct):
    battery: float
    speed: float | None = None  # missing until the GPS has a fix


app = App("vehicle-minutes", on_error="vehicles-rejected")
readings = app.stream("vehicles", Reading)
windows = readings.window(tumbling("1m"), timestamp="start", allowed_lateness="30d", late="vehicles-too-late")
windows.aggregate(readings=count(), speed=mean("speed"), battery=least("battery")).to("vehicle-minutes")


@app.each(app.stream("vehicles-too-late"), to="vehicle-alarms")
def report_late(reading: Record, reported_day: State[str]):
    """Raises one alarm for each day of a vehicle's readings, since a drive has thousands of readings."""
    day = datetime.fromtimestamp(reading.timestamp // 1000, UTC).date().isoformat()
    if day != reported_day.value:
        reported_day.value = day
        yield {"alarm": f"the minutes lack readings of {day}, which came too late or from a wrong clock"}
