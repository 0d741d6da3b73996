"""Measures zbroker and its peers side by side, doing the same work.

    python -m bench [SCENARIO…|all] [--peers kafka,nats,rabbitmq,redis|none|all] [--quick] [--json FILE]

Without a scenario, it measures what the docs publish. Each run measures every system once, in turn; the table gives
medians, spread, and how many times better zbroker's best client is. Whoever loses, doubles or reorders a record fails.

The usual jobs with default settings: `python -m bench usual --help`.
Stream processing has other peers and options: `python -m bench streams --help`.
Work queues beside nats-py and Dramatiq: `python -m bench queues --help`.
Celery on zbroker and on Redis: `python -m bench queues celery --help`.
The MQTT server beside Mosquitto and NATS: `python -m bench mqtt --help`.
Clusters behind slow links, beside Kafka and NATS: `python -m bench lan --help`.
Kafka's clients at zbroker and at Kafka: `python -m bench gateway`, or `--peers kafka,gateway` for any scenario.
The bridges' CPU time for each message: `python -m bench bridges`.
The CPU time and memory of `zbroker web`: `python -m bench web`.
The rates and costs of the plain port: `python -m bench plain`.
Archives in Parquet, and queries: `python -m bench history`.
Views beside PostgreSQL's materialized views: `python -m bench views --help`.
Grafana's panels at `zbroker sql`, beside PostgreSQL: `python -m bench sql --help`.
What a long history costs queries, views and the port: `python -m bench years --help`.
Each feature at two sizes, beside a peer or a floor: `python -m bench wide --help`.
What a node writes to its disk in a day: `python -m bench wear`.
Many topics on a slow card: `python -m bench card`.
"""

from __future__ import annotations

import argparse
import os
import resource
import sys
from collections.abc import Sequence
from pathlib import Path

from bench import peers, scenarios
from bench.card import command as card
from bench.harness import interpreter, keys, results
from bench.harness.session import Plan, Session
from bench.lan import command as lan
from bench.mqtt import command as mqtt
from bench.peers.base import System
from bench.peers.zb import Checkout
from bench.probes import bridges, gateway, plain, web
from bench.queues import command as queues
from bench.report import pages, table
from bench.streams import command as streams
from bench.usual import command as usual
from bench.wear import command as wear
from zbroker.base.units import parse_size


def main(argv: Sequence[str] | None = None) -> int:
    """Measures what it is told to; 1 where anything failed."""
    argv = sys.argv[1:] if argv is None else list(argv)
    # Nodes that compile themselves at each start are not what users have.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    # No figure depends on the five minutes for which a packed file rests.
    os.environ["_ZBROKER_PACK_REST_MS"] = "0"
    if argv[:1] == ["usual"]:
        return usual.main(argv[1:])
    if argv[:1] == ["streams"]:
        return streams.main(argv[1:])
    if argv[:1] == ["queues"]:
        return queues.main(argv[1:])
    if argv[:1] == ["mqtt"]:
        return mqtt.main(argv[1:])
    if argv[:1] == ["lan"]:
        return lan.main(argv[1:])
    if argv[:1] == ["gateway"]:
        return gateway.main(argv[1:])
    if argv[:1] == ["bridges"]:
        return bridges.main(argv[1:])
    if argv[:1] == ["web"]:
        return web.main(argv[1:])
    if argv[:1] == ["plain"]:
        return plain.main(argv[1:])
    if argv[:1] == ["history"]:
        from bench.probes import history  # it needs the extra `query`

        return history.main(argv[1:])
    if argv[:1] == ["views"]:
        from bench.views import command as views  # it needs the extras `query` and `sql`

        return views.main(argv[1:])
    if argv[:1] == ["sql"]:
        from bench.sql import command as sql  # it needs the extras `query` and `sql`

        return sql.main(argv[1:])
    if argv[:1] == ["years"]:
        from bench.years import command as years  # it needs the extras `query` and `sql`

        return years.main(argv[1:])
    if argv[:1] == ["wide"]:
        from bench.wide import command as wide  # it needs the extra `dev`

        return wide.main(argv[1:])
    if argv[:1] == ["card"]:
        return card.main(argv[1:])
    if argv[:1] == ["wear"]:
        return wear.main(argv[1:])
    args = arguments(argv)
    keys.choose(args.keys)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # servers inherit it; a fleet needs thousands
    plan = Plan(
        quick=args.quick,
        all_clients=args.clients == "all",
        read_all=args.read_all,
        runs=args.runs or (1 if args.quick else 3),
        seconds=args.seconds or (0.6 if args.quick else Plan.seconds),
        size=args.size or (128 << 20 if args.quick else 10 << 30),
    )
    found = results.Results()
    systems = choose(args.peers, found)
    if args.against:
        systems.insert(1, Checkout(args.against.absolute()))
    if not args.scenarios:
        systems = [system for system in systems if system.name != "limit"]
    versions = {system.name: system.version() for system in systems if system.name != "limit"}
    command = ["python -m bench", *argv]
    found.head = results.head(command, versions, quick=plan.quick, runs=plan.runs, seconds=plan.seconds, keys=args.keys)
    if not args.new_trials:
        found.reuse_trials(results.Results.read(pages.PUBLISHED))
    named = scenarios.names() if "all" in args.scenarios else args.scenarios
    cases = [case for scenario in named for case in scenarios.cases(scenario, plan)]
    if not named:
        cases = scenarios.published(plan)
    todo = [case for case in cases if args.case in case.name]
    if args.case and not todo:
        names = "; ".join(dict.fromkeys(case.name for case in cases))
        raise SystemExit(f"no case has {args.case!r} in its name; there are: {names}")
    found.head["scenarios"] = list(dict.fromkeys(case.scenario for case in todo))
    session = Session(
        plan, systems, todo, found, lambda line: print(line, flush=True),
        keep=lambda: found.write(args.json) if args.json else None,
    )  # fmt: skip
    try:
        session.run()
    except KeyboardInterrupt:
        found.fail("", "", "", "interrupted")
    print()
    print("\n".join(table.lines(found)))
    if args.json:
        found.write(args.json)
    return 1 if found.failed else 0


def arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    """What the command line says."""
    parser = argparse.ArgumentParser(
        prog="python -m bench", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )  # fmt: skip
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=", ".join(scenarios.names()))
    parser.add_argument("--peers", default="all", help="kafka,nats,rabbitmq,redis, all or none")
    parser.add_argument("--runs", type=int, help="3; 1 with --quick")
    parser.add_argument(
        "--quick", action="store_true", help="for development: few cases, short and cold; never published"
    )
    parser.add_argument("--clients", choices=["all"], help="of peers; otherwise only the winner of a short trial")
    parser.add_argument("--new-trials", action="store_true", help="hold them even if the published ones still apply")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="its nodes and clients take turns too")
    parser.add_argument("--read-all", action="store_true", help="check every record, not only the last million")
    parser.add_argument("--keys", action="store_true", help=keys.HELP)
    parser.add_argument("--json", type=Path, help="where every value goes")
    parser.add_argument("--case", default="", help="only cases whose name has this in it")
    parser.add_argument("--seconds", type=float, help="how long a rate or a latency is measured: 10; 0.6 with --quick")
    parser.add_argument("--size", type=parse_size, help="of the log that is restarted: 10GiB; 128MiB")
    args = parser.parse_args(argv)
    unknown = set(args.scenarios) - {"all", *scenarios.names()}
    if unknown:
        parser.error(f"there is no {', '.join(sorted(unknown))}; there are {', '.join(scenarios.names())}")
    return args


def choose(words: str, found: results.Results) -> list[System]:
    """zbroker, the yardstick, and the peers that were named and are installed."""
    known = peers.known()
    others = [name for name in known if name not in ("zbroker", "limit")]
    wanted = {"all": [name for name in others if name != "gateway"], "none": []}.get(words, words.split(","))
    unknown = [name for name in wanted if name not in others]
    if unknown:
        raise SystemExit(f"there is no peer {', '.join(unknown)}; there are {', '.join(others)}")
    systems = [known["zbroker"], known["limit"]]
    for name in wanted:
        why = known[name].why_not()
        if why is None:
            systems.append(known[name])
        else:
            print(f"skipped: {why}", flush=True)
            found.skip(name, "", "", why)
    return systems


if __name__ == "__main__":
    interpreter.switch()
    sys.exit(main())
