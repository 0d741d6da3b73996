"""The configurations that stand in the compose files of examples/docker, as a node in its container finds them."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
import yaml

from zbroker.node import config
from zbroker.node.listeners import bind_address
from zbroker.node.monitoring.http import host_name

FOLDER = Path(__file__).parents[2] / "examples/docker"


@pytest.mark.parametrize("name", ["one", "three"])
def test_each_service_has_a_configuration_that_fits_it(name: str, tmp_path: Path) -> None:
    compose = yaml.safe_load((FOLDER / f"{name}.yaml").read_text(encoding="utf-8"))
    for service, told in compose["services"].items():
        for each in told["configs"]:
            file = tmp_path / Path(each["target"]).name
            file.write_text(compose["configs"][each["source"]]["content"], encoding="utf-8")
        read = config.load(tmp_path / "node.yaml")
        assert read.data == Path(told["volumes"][0].partition(":")[2])
        assert host_name(str(read.this_node.address)) == service, "its name in the containers' network"
        assert bind_address.key_for(read, bind_address.choose(read.this_node)) is None, "it starts without a key"
        assert all(pair.startswith("127.0.0.1:") for pair in told["ports"]), "so it is not for other machines"
        published = dict(pair.split(":")[:0:-1] for pair in told["ports"])
        assert read.this_node.advertised is not None, "the service's name means nothing outside"
        outside = read.this_node.advertised.port
        assert published == {"5550": str(outside), "5551": str(outside + 1)}
        assert str(read.http) in (FOLDER / "Dockerfile").read_text(encoding="utf-8")


@pytest.mark.parametrize(("extras", "installed"), [("", "/source"), ("web,notify", "/source[web,notify]")])
def test_the_image_installs_the_chosen_extras(extras: str, installed: str) -> None:
    text = (FOLDER / "Dockerfile").read_text(encoding="utf-8")
    argument = re.search(r"(?ms)^FROM .*^ARG EXTRAS=.*pip install --no-cache-dir (\S+)", text)[1]
    assert subprocess.check_output(f"printf %s {argument}", shell=True, env={"EXTRAS": extras}, text=True) == installed


def test_the_image_has_what_the_package_is_built_from() -> None:
    copied = (FOLDER / "Dockerfile").read_text(encoding="utf-8")
    for name in ("pyproject.toml", "setup.cfg", "README.md", "LICENSE"):
        assert (FOLDER.parents[1] / name).exists()
        assert name in copied
