"""Random records in the manner of real devices and of a shop, which use the same names for different things.

Besides its payload, each record has `device`, which becomes its key, and the serial number `n`.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone

from data.queries.oracle import value_at

NANOSECONDS = 1_775_217_600_000_000_001
CLOCKS_GO_BACK = datetime(2026, 10, 25, 1, tzinfo=UTC)
"""In Berlin, the hour from 02:00 begins for the second time."""


def _sometimes(chance, usual, *strays):
    return chance.choice(strays) if chance.random() < 0.25 else usual


def _time(chance):
    zone = timezone(timedelta(hours=chance.choice([0, 1, 2, -5])))
    moment = CLOCKS_GO_BACK + timedelta(minutes=chance.randrange(-180, 180))
    return moment.astimezone(zone).isoformat().replace("+00:00", "Z")


def zigbee2mqtt(chance):
    return {
        "temperature": _sometimes(chance, chance.choice([9, 21, 21.5, 100, -3.25]), None, "n/a"),
        "energy": chance.choice([0, 1.5, 12]),
        "state": chance.choice(["ON", "OFF"]),
        "last_seen": _sometimes(chance, _time(chance), "never", None),
        "update": {"state": "idle", "installed_version": chance.choice([-1, 587_765_297])},
    }


def tasmota(chance):
    power = _sometimes(chance, chance.choice([0, 9, 1935]), "n/a", [21, 9], [100, 2.5])
    return {"ENERGY": {"Power": power, "Total": chance.choice([12.5, 13, 100.125])}, "state": chance.choice([0, 1])}


def shelly(chance):
    return {
        "temperature": {"tC": _sometimes(chance, chance.choice([9, 40.5, 100]), None)},
        "aenergy": {"by_minute": chance.sample([0, 9, 100, 2.5], chance.randrange(4))},
        "state": chance.choice([True, False]),
    }


def home_assistant(chance):
    return {
        "state": _sometimes(chance, chance.choice(["9", "100", "21.5", "4.00", "-3"]), "unavailable", "unknown"),
        "temperature": chance.choice(["9", "21.5", "100"]),
        "last_seen": _time(chance),
    }


def shop(chance):
    def item():
        return {
            "article": chance.choice([1001, "1001", 1002, "A-17", "007"]),
            "qty": _sometimes(chance, chance.randint(1, 9), "2", None),
            "price": chance.choice([19.5, 7, "4.00"]),
        }

    zip_code = _sometimes(chance, chance.choice(["01067", "10115", "80331", "04109"]), 50667, "SW1A 1AA")
    return {
        "zip": zip_code,
        "customer": _sometimes(chance, {"zip": zip_code, "id": chance.choice([17, "17", 18, "guest"])}, "guest"),
        "items": _sometimes(chance, [item() for _ in range(chance.randrange(3))], "none"),
        "state": chance.choice(["open", "paid"]),
    }


def logger(chance):
    nanoseconds = _sometimes(chance, NANOSECONDS + chance.randrange(100), "n/a", 7)
    return {"ns": nanoseconds, "o": {"ns": nanoseconds}, "l": [nanoseconds]}


PATHS = {
    zigbee2mqtt: ["temperature", "energy", "state", "update.installed_version"],
    tasmota: ["ENERGY.Power", "ENERGY.Power[1]", "ENERGY.Total", "state"],
    shelly: ["temperature", "temperature.tC", "aenergy.by_minute[2]", "state"],
    home_assistant: ["state", "temperature"],
    shop: ["zip", "customer.zip", "customer.id", "items[1].article", "items[1].qty", "items[1].price"],
    logger: ["ns", "o.ns", "l[1]"],
}
"""By make, the places of its values."""


def fleet(chance):
    """Returns the records of some makes, in a random order, and the places at which a record has a value."""
    makes = chance.sample(list(PATHS), chance.randint(2, len(PATHS)))
    records = [
        {"device": f"{make.__name__}/{number}"} | make(chance)
        for make in makes
        for number in range(2)
        for _ in range(chance.choice([1, 3, 8]))
    ]
    if chance.random() < 0.5:
        chance.shuffle(records)
    records = [record | {"n": n} for n, record in enumerate(records)]
    paths = sorted({path for make in makes for path in PATHS[make]})
    return records, [path for path in paths if any(value_at(record, path) is not None for record in records)]
