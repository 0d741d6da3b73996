"""Stands in for a lab's loggers. All readings are made up.

python loggers.py          writes a week of two rooms into logs/, as if it were copied from the loggers' cards
python loggers.py --live   adds a freezer's reading to logs/freezer.csv every second
"""

import math
import random
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

LOGS = Path("logs")
ZONE = ZoneInfo("Europe/Berlin")
START = datetime(2026, 3, 25, tzinfo=ZONE).astimezone(UTC)
END = datetime(2026, 4, 1, tzinfo=ZONE)  # summer time begins in this week
STEP = timedelta(minutes=10)


def write_week(room, usual_celsius):
    """Writes a file as a German logger does: with a title, semicolons, decimal commas and local times."""
    noise = random.Random(room)
    lines = [f"Logger {room}", "", "time;celsius;humidity"]
    for step in range((END - START) // STEP):
        moment = (START + step * STEP).astimezone(ZONE)
        celsius = usual_celsius + 1.5 * math.sin((moment.hour - 9) * math.pi / 12) + noise.uniform(-0.3, 0.3)
        humidity = "n/a" if noise.random() < 0.01 else noise.randint(38, 46)
        number = f"{celsius:.1f}".replace(".", ",")
        lines.append(f"{moment:%d.%m.%Y %H:%M};{number};{humidity}")
    (LOGS / f"{room}.csv").write_text("\n".join(lines) + "\n", encoding="utf-8-sig", newline="\r\n")


def log_freezer():
    """Adds readings until it is stopped."""
    with (LOGS / "freezer.csv").open("a", encoding="utf-8", buffering=1) as file:
        if not file.tell():
            file.write("time,celsius\n")
        while True:
            file.write(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ},{random.uniform(-81, -79):.1f}\n")
            time.sleep(1)


if __name__ == "__main__":
    LOGS.mkdir(exist_ok=True)
    (LOGS / "freezer.csv").touch()
    if "--live" in sys.argv:
        log_freezer()
    else:
        write_week("room1", 21)
        write_week("room2", 18.5)
