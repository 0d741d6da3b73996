"""Asks the fork server for a process. `launch` is the `zbroker` that the shells of the docs' tests find on their PATH.

The launcher starts for every command, so this module imports little.
"""

import marshal
import os
import signal
import socket
import sys
from _thread import get_native_id


def request(address, argv, cwd, env, descriptors, *, new_session, report_status=False):
    """Sends a request, and returns the stream of the answer: a line with the process id, or nothing for a refusal.

    Args:
        argv: the command's `sys.argv`, which begins with `-m` or the path of the script.
        descriptors: this process's descriptors, by the numbers that they get in the new process.
        report_status: a second line has the exit status, and closing the stream kills the process's group.
    """
    fields = {
        "thread": get_native_id(),
        "argv": argv,
        "cwd": os.path.realpath(cwd),
        "env": {os.fsdecode(name): os.fsdecode(value) for name, value in env.items()},
        "descriptors": list(descriptors),
        "new_session": new_session,
        "report_status": report_status,
    }
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        socket.send_fds(connection, [b"\0"], list(descriptors.values()))
        connection.sendall(marshal.dumps(fields))
        return connection.makefile("rb")


def launch(address, script):
    """Runs this process's arguments in a fork, or else with the real script, and exits as a shell would report it."""
    argv = [script, *sys.argv[1:]]
    # The listing includes its own descriptor, which is closed by now.
    numbers = [int(name) for name in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{name}")]
    descriptors = {number: number for number in numbers}
    answer = request(address, argv, ".", os.environ, descriptors, new_session=True, report_status=True)
    pid = answer.readline()
    if not pid:
        os.execv(script, argv)

    def forward(number, _frame):
        if os.path.exists(f"/proc/{int(pid)}"):
            os.kill(int(pid), number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, forward)
    status = int(answer.readline())
    os._exit(status if status >= 0 else 128 - status)
