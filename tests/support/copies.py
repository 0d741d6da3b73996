"""Readings with times, and what a cluster says about the copies of their topic."""

from support.patience import PATIENCE
from zbroker import Producer
from zbroker.testing.nodes import wait_for

DAY = 86_400_000
MARCH = 1_772_323_200_000


def send_readings(servers, topic, *readings, **options):
    """Sends each reading: a key, a day of March from 0 on, and a number."""
    with Producer(servers, serializer="json") as producer:
        for key, day, number in readings:
            producer.send(topic, {"n": number}, key, timestamp=MARCH + day * DAY, **options).result(PATIENCE)


def one_day(day):
    """Returns the arguments with which `erase_records` selects a day of March."""
    return {"since": MARCH + day * DAY, "until": MARCH + (day + 1) * DAY}


def lagging(admin, topic):
    """Returns the sentences about the copies that have not followed a topic's erasures, by their groups."""
    prefix = f"{topic} in "
    found = (one for one in admin.cluster().findings if one.code == "erasure_pending")
    return {one.subject.removeprefix(prefix): one.sentence for one in found if one.subject.startswith(prefix)}


def wait_for_lagging(admin, topic, *groups):
    """Waits until the cluster names just these groups' copies, and returns its sentences."""
    found = {}

    def is_so():
        found.clear()
        found.update(lagging(admin, topic))
        return found.keys() == set(groups)

    wait_for(is_so, PATIENCE, f"erasure_pending for {groups or 'no group'}")
    return found
