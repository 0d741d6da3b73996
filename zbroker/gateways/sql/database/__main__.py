"""The process of a user's database, which `zbroker sql` starts. It ends when its standard input does."""

from __future__ import annotations

import signal
import sys

from zbroker.base.hidden_packages import hide_packages
from zbroker.base.system.signals import STOP_SIGNALS


def main() -> None:
    """Answers the server's questions."""
    for number in STOP_SIGNALS:  # a service manager signals all processes, and the server ends this one in order
        signal.signal(number, signal.SIG_IGN)
    pipe = sys.stdout.buffer
    sys.stdout = sys.stderr
    hide_packages("pandas", "numpy")
    from zbroker.gateways.sql.database.runner import Runner

    Runner(sys.stdin.buffer, pipe).run()


if __name__ == "__main__":
    main()
