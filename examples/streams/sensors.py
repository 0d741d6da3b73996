"""Sensor readings become minute averages, and alarms for sensors that are too hot or have fallen silent.

    for topic in readings minute-averages alarms bad-readings; do zbroker topic create $topic; done
    python sensors.py &
    echo 'oven-1={"celsius": 93.5}' | zbroker produce readings --key-separator =

A reading's key is the name of its sensor.
"""

from msgspec import Struct

from zbroker.streams import App, State, Timer, count, greatest, mean, tumbling

TOO_HOT = 90.0


class Reading(Struct):
    celsius: float


app = App("sensors", on_error="bad-readings")
readings = app.stream("readings", Reading)

minutes = readings.window(tumbling("1m", grace="5s"), timestamp="start")
minutes.aggregate(readings=count(), mean=mean("celsius"), peak=greatest("celsius")).to("minute-averages")


@app.each(readings, to="alarms")
def overheated(reading: Reading, in_a_row: State[int]):
    in_a_row.value = (in_a_row.value or 0) + 1 if reading.celsius > TOO_HOT else None
    if in_a_row.value == 3:
        yield {"alarm": "too hot", "celsius": reading.celsius}


def report_silence():
    yield {"alarm": "silent"}


@app.each(readings, to="alarms", on_timer=report_silence)
def watchdog(_reading: Reading, timer: Timer):
    timer.after("2m")


if __name__ == "__main__":
    app.run()
