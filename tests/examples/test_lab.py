"""examples/lab, with the commands of its README."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.patience import PATIENCE

from zbroker import Consumer
from zbroker.testing.nodes import free_ports, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.keyless("`zbroker dev` runs without keys")]

LAB = Path(__file__).parents[2] / "examples" / "lab"


@contextlib.contextmanager
def running(command, log, **options):
    with log.open("wb") as output:
        process = subprocess.Popen(command.split(), stdout=output, stderr=output, **options)

    def is_running():
        assert process.poll() is None, log.read_text()
        return True

    try:
        yield is_running
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(PATIENCE)


def read(servers, topic):
    with Consumer(servers, topic, start="earliest", until_end=True) as consumer:
        return [(record.key.decode(), json.loads(record.value)) for record in consumer]


@pytest.mark.long
def test_the_lab_runs_as_its_readme_says(tmp_path):
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("matplotlib")
    folder = shutil.copytree(LAB, tmp_path / "lab", ignore=shutil.ignore_patterns("logs"))
    port = free_ports(10)
    servers = f"127.0.0.1:{port}"
    environment = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "ZBROKER_SERVERS": servers,
        "ZBROKER_STATE_DIR": str(tmp_path / "state"),
        "MPLBACKEND": "agg",
    }
    here = {"cwd": folder, "env": environment}
    commands = (
        "python loggers.py",
        "zbroker dev --services cluster.yaml",
        "sh load.sh",
        "zbroker app run daily.py",
    )
    assert all(f"\n{command}\n" in (LAB / "README.md").read_text(encoding="utf-8") for command in commands)
    write_files, start_node, load, run_app = commands

    def freezer_times():
        return [value["time"] for key, value in read(servers, "readings") if key == "freezer"]

    def room_days():
        return sum(key != "freezer" for key, _ in read(servers, "days"))

    subprocess.run(write_files.split(), check=True, **here)
    with running(f"{start_node} --port {port}", tmp_path / "node.log", **here) as node_runs:
        wait_for(lambda: node_runs() and (folder / "logs/freezer.csv").stat().st_size, PATIENCE, "the services")
        for _ in range(2):
            subprocess.run(load.split(), check=True, timeout=PATIENCE, **here)
        first = wait_for(freezer_times, PATIENCE, "the freezer's rows")
        with running(run_app, tmp_path / "app.log", **here) as app_runs:
            wait_for(lambda: app_runs() and room_days() == 14, PATIENCE, "the days")
        cells = json.loads((folder / "rooms.ipynb").read_text(encoding="utf-8"))["cells"]
        code = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]
        program = "\n".join([*code, "table.to_pickle('table.pickle')"])
        subprocess.run([sys.executable, "-c", program], check=True, timeout=PATIENCE, **here)
        wait_for(lambda: len(freezer_times()) > len(first), PATIENCE, "more of the freezer's rows")
        followed = freezer_times()
    logged = [line.split(",")[0] for line in (folder / "logs/freezer.csv").read_text().splitlines()[1:]]
    assert followed == logged[: len(followed)]
    table = pandas.read_pickle(folder / "table.pickle")
    for room in ("room1", "room2"):
        rows = pandas.read_csv(folder / f"logs/{room}.csv", sep=";", decimal=",", skiprows=2)
        days = rows.groupby(pandas.to_datetime(rows["time"], dayfirst=True).dt.date)["celsius"]
        assert table["readings", room].dropna().to_dict() == days.count().to_dict()
        assert table["mean", room].dropna().to_dict() == pytest.approx(days.mean().to_dict())
