"""An app with both kinds of alarm, which runs to the end of its input."""

import sys

from zbroker.streams import App


def main(servers, state_dir):
    app = App("freezers", servers, state_dir=state_dir)
    readings = app.stream("readings")
    readings.alarm("celsius", above=-15, after="5m").to("alarms")
    readings.alarm("celsius", above=-15, after="5m", hold=True).to("held")
    app.run(until_end=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
