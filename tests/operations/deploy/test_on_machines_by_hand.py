"""The steps by hand of docs/guides/by-hand.md, typed in a private home folder on Debian 12."""

import pytest
from support.patience import PATIENCE
from support.plant_machines import EXTRAS, fresh_plant
from support.systemd import ROOT, debian_image, wheels

from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.long, pytest.mark.keyless("`cluster init` makes the key"), pytest.mark.timeout(900)]


def test_the_steps_start_a_node_and_its_service(tmp_path):
    debian_image()
    packages = wheels(tmp_path / "wheels", extras=f"{EXTRAS},query")
    with fresh_plant(tmp_path) as plant:
        hall = plant.machines["hall"]
        plant.run(f"zbroker cluster init plant --node hall={hall.address}")
        plant.append("cluster.yaml", "services:\n  camera: {command: [sleep, infinity], key: cluster.key}\n")
        plant.use_wheels(packages)
        plant.run(f"scp -rp plant {hall.address}:")
        (steps,) = [block for block in plant.blocks(ROOT / "docs/guides/by-hand.md") if "useradd" in block]
        plant.run_on("hall", steps.replace("'.[", "--quiet --no-index --find-links plant/wheels 'zbroker["))
        plant.run("zbroker cluster status --wait --key plant/shared/cluster.key")
        wait_for(lambda: hall.run("pgrep -x sleep", check=False).stdout, PATIENCE, "the service")
