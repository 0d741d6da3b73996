"""`python -m zbroker.testing`: runs simulated clusters with faults, by `tests/simulation` of zbroker's clone.

Faults and invariants are zbroker's own tests, which are not installed with it.
"""

from __future__ import annotations

import importlib
import json
import sys
from importlib.metadata import distributions
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname


def _clones() -> list[Path]:
    """Where the clone may be: around this package, where pip has installed it from, or here."""
    origins = [json.loads(found.read_text("direct_url.json") or "{}") for found in distributions(name="zbroker")]
    installed_from = [Path(url2pathname(urlsplit(one["url"]).path)) for one in origins if "dir_info" in one]
    return [Path(__file__).parents[2], *installed_from, Path.cwd()]


if __name__ == "__main__":
    tests = next((clone / "tests" for clone in _clones() if (clone / "tests/simulation/faults.py").exists()), None)
    if tests is None:
        sys.exit("zbroker.testing: this needs zbroker's tests/simulation; run it in a clone of zbroker")
    sys.path.insert(0, str(tests))
    importlib.import_module("simulation.__main__").main()
