"""Reads the metrics of a node that was started with `http=True`."""

import urllib.request


def metrics_of(node):
    with urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/metrics") as page:
        lines = page.read().decode().splitlines()
    return {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines if line[0] != "#"}
