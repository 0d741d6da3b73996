"""Writes the figures of README and docs, and the chart, from the files in `bench/results`. Measures nothing.

    python -m bench.report            writes them
    python -m bench.report --check    says what would change, and exits with 1 when anything would

It refuses results that were not measured by the method of docs/reference/performance.md, such as those of `--quick`.
"""

from __future__ import annotations

import argparse
import sys

from bench.harness.worker import ROOT
from bench.report import pages


def main() -> int:
    """Writes, or checks."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="write nothing")
    check = parser.parse_args().check
    found = list(pages.changes())
    for path, text in found:
        print(f"{path.relative_to(ROOT)} {'would change' if check else 'is written'}")
        if not check:
            path.write_text(text, encoding="utf-8")
    return 1 if check and found else 0


if __name__ == "__main__":
    sys.exit(main())
