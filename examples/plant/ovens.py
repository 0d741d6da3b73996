"""Each oven's average of each minute, and an alarm at the third reading in a row that is too hot."""

from msgspec import Struct

from zbroker.streams import App, State, mean, tumbling

TOO_HOT = 240.0


class Reading(Struct):
    celsius: float


app = App("ovens", on_error="rejected")
readings = app.stream("readings", Reading)
readings.window(tumbling("1m", grace="5s"), timestamp="start").aggregate(celsius=mean("celsius")).to("averages")


@app.each(readings, to="alarms")
def overheated(reading: Reading, in_a_row: State[int]):
    if reading.celsius <= TOO_HOT:
        in_a_row.value = None
        return
    in_a_row.value = (in_a_row.value or 0) + 1
    if in_a_row.value == 3:
        yield {"alarm": "too hot", "celsius": reading.celsius}
