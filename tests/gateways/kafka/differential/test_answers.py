"""The gateway answers as a real Kafka does, in every call and version, but for the rows of `differences.toml`."""

import contextlib
import secrets
import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

from gateways.kafka.differential import special_values  # noqa: F401 - it adds its scenarios
from gateways.kafka.differential.recorder import ROUNDS, Recorder
from gateways.kafka.differential.scenarios import SCENARIOS
from gateways.kafka.programs import FOREIGN

from zbroker.gateways.kafka.apis.table import APIS

pytestmark = FOREIGN
ROWS = tomllib.loads((Path(__file__).parent / "differences.toml").read_text())["difference"]
ABSENT = "absent"


def answers(address, scenario, name, number):
    with contextlib.closing(Recorder(address, name, number)) as side:
        scenario(side)
    return side.answers


def differences(theirs, ours):
    """Each as the place, Kafka's value and the gateway's."""
    assert theirs.keys() == ours.keys()
    for (api, step, version), kafka in theirs.items():
        gateway = ours[api, step, version]
        missing = tuple(f"{path}." for path in kafka.keys() ^ gateway.keys())
        for path in ["connection"] if "connection" in kafka | gateway else kafka | gateway:
            if kafka.get(path, ABSENT) != gateway.get(path, ABSENT) and not path.startswith(missing):
                yield f"{api}/{step}/{path}", version, str(kafka.get(path, ABSENT)), str(gateway.get(path, ABSENT))


def explains(row, place, version, kafka, gateway):
    return (
        any(fnmatchcase(place, pattern) for pattern in row["at"])
        and version in row.get("versions", [version])
        and fnmatchcase(kafka, row.get("kafka", "*"))
        and fnmatchcase(gateway, row.get("gateway", "*"))
    )


def test_every_difference_has_a_reason(real_kafka, node):
    unexplained, used, compared = {}, set(), set()
    for number in range(ROUNDS):
        for scenario in SCENARIOS:
            name = f"t{secrets.token_hex(6)}"
            theirs, ours = (answers(address, scenario, name, number) for address in (real_kafka, node.kafka))
            compared |= {(api, version) for api, _, version in ours}
            for place, version, kafka, gateway in differences(theirs, ours):
                rows = {at for at, row in enumerate(ROWS) if explains(row, place, version, kafka, gateway)}
                used |= rows
                if not rows:
                    unexplained.setdefault(place, f"version {version}: Kafka {kafka[:80]}, gateway {gateway[:80]}")
    assert not unexplained, "\n".join(f"{place}, {found}" for place, found in sorted(unexplained.items()))
    assert [row["reason"] for at, row in enumerate(ROWS) if at not in used] == [], "these rows explain nothing"
    offered = {(api.name, version) for api in APIS.values() for version in range(api.min_version, api.max_version + 1)}
    assert compared == offered
