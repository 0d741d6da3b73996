"""Passes each line to the example's `ask`, and prints the result. A tab ends each frame."""

import sys

from client import ask, connect

nodes = [connect(server) for server in sys.argv[1].split(",")]
for line in sys.stdin:
    reply = ask(nodes, *line.split("\t")[:-1])
    sys.stdout.write("".join(f"{frame.decode()}\t" for frame in reply) + "\n")
    sys.stdout.flush()
