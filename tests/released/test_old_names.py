"""The modules of version 0.22 keep their names, although most have moved since."""

from __future__ import annotations

import re
import subprocess
import sys

import msgpack
import pytest
from released.releases import HERE, TWELFTH

from zbroker.base.old_names import NEW_NAMES, new_name
from zbroker.base.units import Address
from zbroker.streams import codec

pytestmark = pytest.mark.real_starts

ROOT = HERE.parents[1]
RUN_UNDER_RELEASES = (
    "tests/released/programs/",
    "tests/released/test_garage.py",
    "tests/released/test_old_names.py",
    "tests/plant/programs/machine/",
)

IMPORT_ALL = """
import importlib.util, sys, warnings
form, *names = sys.argv[1:]
warnings.simplefilter("error", ImportWarning)
for old, new in zip(names[::2], names[1::2]):
    package, _, last = old.rpartition(".")
    try:
        exec(f"from {package} import {last} as found" if form == "from" else f"import {old}; found = {old}")
    except ModuleNotFoundError as error:  # the tests do not install every extra
        assert error.name in ("botocore", "matplotlib"), old
        assert importlib.util.find_spec(old).name == old and importlib.util.find_spec(new), old
        continue
    assert found is sys.modules[new], old
    assert found.__name__ == found.__spec__.name == new, old
    assert found.__spec__.loader is found.__loader__, old
modules = {module for name, module in sys.modules.items() if name.startswith("zbroker.")}
files = [module.__file__ for module in modules]
assert len(files) == len(set(files)), "a module has run twice"
print(len(names) // 2)
"""

LOAD_PICKLES = """
import pickle, sys
loaded = {name: pickle.loads(bytes.fromhex(data)) for name, data in map(str.split, sys.stdin)}
sys.path.append(sys.argv[1])
from list_pickles import objects
for name, expected in objects().items():
    found = loaded.pop(name)
    assert (type(found), repr(found)) == (type(expected), repr(expected)), name
assert not loaded
"""


def run(program, *arguments, given=""):
    done = subprocess.run([sys.executable, "-c", program, *arguments], input=given, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("form", ["import", "from"])
def test_each_old_name_gives_the_module_of_its_new_name(form):
    _, *old_names = (HERE / f"data/modules-{TWELFTH}.txt").read_text().split()
    pairs = [name for old in old_names for name in (old, new_name(old))]
    assert run(IMPORT_ALL, form, *pairs) == f"{len(old_names)}\n"


def test_pickles_load_in_a_program_that_has_imported_nothing():
    run(LOAD_PICKLES, HERE / "programs", given=(HERE / f"data/pickles-{TWELFTH}.txt").read_text())


def test_an_old_name_is_an_attribute_and_has_its_files():
    program = """
import importlib.resources, pkgutil, runpy, zbroker
assert pkgutil.get_data("zbroker.console", "static/mesh.js") and "parse_size" in runpy.run_module("zbroker.units")
print(zbroker.units.parse_size("1KiB"), (importlib.resources.files("zbroker.web") / "openapi.yaml").is_file())
"""
    assert run(program) == "1024 True\n"


def test_finding_an_old_name_imports_nothing():
    """A finder runs under the global import lock, so a wait for another thread's import would never end."""
    program = """
import sys, zbroker
before = set(sys.modules)
print(sys.meta_path[0].find_spec("zbroker.config.services").origin, set(sys.modules) - before)
"""
    assert run(program).replace("\\", "/").endswith("zbroker/node/config/services.py set()\n")


def test_the_folder_that_an_installation_leaves_behind_does_not_hide_a_module(tmp_path):
    (tmp_path / "config/__pycache__").mkdir(parents=True)
    program = "import sys, zbroker; zbroker.__path__.append(sys.argv[1]); from zbroker.config import loads"
    assert run(program, tmp_path) == ""


def test_a_module_that_never_existed_is_missed_by_the_name_that_was_asked_for():
    with pytest.raises(ModuleNotFoundError, match=r"'zbroker\.security\.locks'"):
        __import__("zbroker.security.locks")


def test_importing_zbroker_loads_no_library():
    program = "import sys; before = set(sys.modules); import zbroker; print(*sorted(set(sys.modules) - before))"
    loaded = set(run(program).split()) - {"__future__", "importlib", "importlib.machinery", "warnings"}
    assert {name for name in loaded if not name.startswith("importlib._")} == {
        "zbroker",
        "zbroker.base",
        "zbroker.base.old_names",
        "zbroker.version",
    }


def test_an_apps_state_finds_a_moved_class_beside_a_namesake():
    namesake = type("Address", (Address,), {"__module__": "shop"})
    stored = msgpack.unpackb(codec.pack(Address("oven", 7)))
    _, content = msgpack.unpackb(stored.data)
    released = msgpack.ExtType(stored.code, msgpack.packb(["zbroker.units:Address", content]))
    assert type(codec.unpack(msgpack.packb(released))) is Address is not namesake


@pytest.mark.slow
def test_the_project_imports_no_old_name():
    old = "|".join(map(re.escape, NEW_NAMES))
    old_import = re.compile(rf"\b(?:from|import) zbroker(?:\.| import (?:\w+, )*)(?:{old})\b")
    folders = ("bench", "docs", "examples", "tests", "zbroker")
    files = [file for folder in folders for kind in ("py", "md") for file in (ROOT / folder).rglob(f"*.{kind}")]
    found = {file.relative_to(ROOT).as_posix() for file in files if old_import.search(file.read_text("utf-8"))}
    assert {name for name in found if not name.startswith(RUN_UNDER_RELEASES)} == {"zbroker/base/old_names.py"}
