"""What the commands of single features share: their arguments, and where their results go."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from bench.harness.results import Results


def new_parser(command: str, description: str | None, quick: str = "") -> argparse.ArgumentParser:
    """Returns a parser with `--json`. It has `--quick` if `quick` says what that measures."""
    parser = argparse.ArgumentParser(
        f"python -m bench {command}", description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    if quick:
        parser.add_argument("--quick", action="store_true", help=f"{quick}; never published")
    parser.add_argument("--json", type=Path, help="where every value goes")
    return parser


def parse_cases(parser: argparse.ArgumentParser, argv: Sequence[str], cases: Iterable[str]) -> argparse.Namespace:
    """Adds `--case` to a parser, and returns what the command line says, with the chosen cases' names as `todo`."""
    known = dict.fromkeys(cases)
    names = "; ".join(known)
    parser.add_argument("--case", default="", help=f"only cases whose name has this in it: {names}")
    args = parser.parse_args(argv)
    args.todo = [name for name in known if args.case in name]
    if not args.todo:
        parser.error(f"no case has {args.case!r} in its name; there are: {names}")
    return args


@contextlib.contextmanager
def recording(found: Results, path: Path | None) -> Iterator[None]:
    """Writes the results after a run, if there is a path. Ctrl-C ends the run as failed, and keeps its figures."""
    try:
        yield
    except KeyboardInterrupt:
        found.fail("", "", "", "interrupted")
    if path:
        found.write(path)
