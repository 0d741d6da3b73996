"""`count_parts.py SERVERS STATE`: counts records in hopping windows, and keeps totals by a key with two parts.

It stops with its windows open. Any release with streams can run it.
"""

import sys

from zbroker.streams import App, count, hopping
from zbroker.streams.admin import AppAdmin
from zbroker.testing.nodes import wait_for


def make_app(servers, state_dir):
    app = App("parts", servers, state_dir=state_dir, idle="1h")
    parts = app.stream("parts")
    parts.window(hopping("2h", every="1h")).aggregate(n=count()).to("counts")
    parts.key(lambda part: ("a", part["size"])).aggregate(n=count()).to("sizes")
    return app


def main(servers, state_dir):
    with AppAdmin(servers) as admin, make_app(servers, state_dir).started():

        def has_caught_up():
            sent = admin.offsets("parts")[0]
            return all(task.processed == sent for task in admin.describe_app("parts").tasks)

        wait_for(has_caught_up, 60, "the app's work")


if __name__ == "__main__":
    main(*sys.argv[1:])
