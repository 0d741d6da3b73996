"""What a cluster has, read by calls that every release offers."""

from zbroker import Admin, Consumer

TOPICS = ("plain", "table", "trimmed", "tiny", "empty")
GROUPS = ("left", "member")


def contents(servers):
    """Settings, records and groups' positions, in types that JSON keeps."""
    found = {"settings": {}, "records": {}, "groups": {}}
    with Admin(servers, timeout=60) as admin:
        found["topics"] = sorted(topic.name for topic in admin.topics())
        for name in TOPICS:
            found["settings"][name] = dict(admin.describe_topic(name).settings)
            with Consumer(servers, name, start="earliest", until_end=True) as consumer:
                rows = [
                    [
                        record.partition,
                        record.offset,
                        record.timestamp,
                        repr((record.key, record.value, record.headers)),
                    ]
                    for record in consumer
                ]
            found["records"][name] = sorted(rows)
        for name in GROUPS:
            offsets = admin.describe_group(name).offsets
            found["groups"][name] = sorted([one.topic, one.partition, one.offset, one.time] for one in offsets)
    return found
