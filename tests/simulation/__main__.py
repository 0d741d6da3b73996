"""Runs simulated clusters from seeds, for minutes or for hours, or one seed again.

    PYTHONPATH=tests python -m simulation --help

Owns the progress, the report and the replay; `run` owns the run.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from typing import TypedDict

import click
from simulation.faults import PROFILES
from simulation.run import Result, Simulation, prepare_process, simulate

PROGRESS_SECONDS = 10.0


class Flags(TypedDict):
    """Options that a replay needs too."""

    streams: bool
    keys: bool
    queues: bool | None
    transactions: bool
    schemas: bool
    erasures: bool


@click.command()
@click.option("--seeds", default=100, show_default=True, help="How many seeds to run.")
@click.option("--start", default=0, show_default=True, help="The first seed.")
@click.option("--minutes", type=float, help="Stop after so many minutes, whatever --seeds says.")
@click.option(
    "--profile", default="mixed", show_default=True, type=click.Choice([*PROFILES, "all"]),
    help="What goes wrong; all takes one after the other.",
)  # fmt: skip
@click.option("--jobs", default=1, show_default=True, help="Processes to run seeds in.")
@click.option("--streams", is_flag=True, help="Run a stream app on each cluster.")
@click.option("--queues/--no-queues", default=None, help="Whether a queue has workers; by the seed if left out.")
@click.option("--transactions", is_flag=True, help="Add transactional producers.")
@click.option("--schemas", is_flag=True, help="Add a topic with a schema, and producers with misfits.")
@click.option("--erasures", is_flag=True, help="Erase records of two further topics.")
@click.option("--keys", is_flag=True, help="Check rights; clients are a user who is no administrator.")
@click.option("--replay", type=int, metavar="SEED", help="Run one seed again, and show all of it.")
def main(
    seeds: int,
    start: int,
    minutes: float | None,
    profile: str,
    jobs: int,
    streams: bool,
    queues: bool | None,
    transactions: bool,
    schemas: bool,
    erasures: bool,
    keys: bool,
    replay: int | None,
) -> None:
    """Runs simulated clusters in which everything goes wrong, and says what was wrong with the brokers."""
    prepare_process()
    if streams and transactions:
        raise click.UsageError("a stream app runs in place of all other clients: use --streams or --transactions")
    flags = Flags(
        streams=streams, keys=keys, queues=queues, transactions=transactions, schemas=schemas, erasures=erasures
    )
    if replay is not None:
        sys.exit(_replay(replay, "mixed" if profile == "all" else profile, flags))
    names = list(PROFILES) if profile == "all" else [profile]
    until = None if minutes is None else time.monotonic() + 60 * minutes
    count = seeds if minutes is None else sys.maxsize
    work = ((seed, names[seed % len(names)]) for seed in range(start, start + count))
    sys.exit(_run(work, until, jobs, flags))


def _replay(seed: int, profile: str, flags: Flags) -> int:
    result = Simulation(seed, profile, keep=None, **flags).run()
    for line in result.transcript:
        click.echo(line)
    if result.place:
        click.echo(result.place)
    _show(result, flags)
    click.echo(f"digest {result.digest}")
    return bool(result.problems)


def _run(work: Iterator[tuple[int, str]], until: float | None, jobs: int, flags: Flags) -> int:
    began = said = time.monotonic()
    total, failed, simulated = 0, 0, 0.0
    faults: Counter[str] = Counter()
    exchanges: Counter[str] = Counter()
    for result in _results(work, until, jobs, flags):
        total += 1
        simulated += result.seconds
        faults.update(result.faults)
        exchanges[result.profile] += result.checks.get("packs-lossless exchanges", 0)
        if result.problems:
            failed += 1
            _show(result, flags)
        now = time.monotonic()
        if now - said >= PROGRESS_SECONDS:
            said = now
            click.echo(_progress(total, failed, simulated, now - began))
    click.echo(_progress(total, failed, simulated, time.monotonic() - began))
    click.echo("faults: " + ", ".join(f"{name} {count}" for name, count in faults.most_common()))
    click.echo("packed segments: " + ", ".join(f"{name} {count}" for name, count in exchanges.most_common()))
    return bool(failed)


def _results(work: Iterator[tuple[int, str]], until: float | None, jobs: int, flags: Flags) -> Iterator[Result]:
    def more() -> bool:
        return until is None or time.monotonic() < until

    if jobs == 1:
        for seed, profile in work:
            yield simulate(seed, profile, **flags)
            if not more():
                return
        return
    with ProcessPoolExecutor(jobs, initializer=prepare_process) as pool:
        waiting: set[Future[Result]] = set()
        for seed, profile in work:
            waiting.add(pool.submit(simulate, seed, profile, **flags))
            if len(waiting) >= 2 * jobs:
                done, waiting = wait(waiting, return_when=FIRST_COMPLETED)
                for each in done:
                    yield each.result()
            if not more():
                break
        for each in waiting:
            yield each.result()


def _progress(total: int, failed: int, simulated: float, seconds: float) -> str:
    return f"{total} seeds in {seconds:.0f} s, {simulated / 3600:.2f} simulated hours, {failed} failed"


def _show(result: Result, flags: Flags) -> None:
    if not result.problems:
        click.echo(f"seed {result.seed} ({result.profile}): all is well")
        return
    click.echo(f"seed {result.seed} ({result.profile}):")
    for problem in result.problems:
        click.echo(f"    {problem}")
    options = f"--profile {result.profile} --replay {result.seed}" + "".join(
        f" --{name}" for name, on in flags.items() if on
    )
    options += " --no-queues" * (flags["queues"] is False)
    click.echo(f"    again: PYTHONPATH=tests python -m simulation {options}")


if __name__ == "__main__":
    main()
