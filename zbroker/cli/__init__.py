"""The command line. `commands` has one module for each group of commands.

`root` finds the command and ends the process. Commands share five modules: `parsing` reads what was typed, `help` lays
out `--help`, `formatting` makes texts of numbers and tables, `terminal` writes them and handles signals, and `errors`
says what to do.

`zbroker --help` and shell completion are quick: a module imports the client or a node only when its command runs.
"""

from __future__ import annotations


def main() -> None:
    """The console script."""
    try:
        import atexit
        import gc
        import sys

        if sys.argv[1:2] == ["run"]:
            # Loading a node takes a second, and a reload during that time must not end it.
            from zbroker.base.system.node_signals import EarlySignals

            EarlySignals().install()
        elif sys.argv[1:2] == ["query"]:
            from zbroker.cli.quick_start import prepare_query

            prepare_query(sys.argv[2:])
        elif sys.argv[1:2] in (["view"], ["bridge"]):
            from zbroker.cli.quick_start import prepare_worker

            prepare_worker()
        elif sys.argv[1:2] in (["produce"], ["consume"]):
            from zbroker.base.hidden_packages import hide_packages

            hide_packages("pandas", "numpy")  # for --parquet

        gc.disable()  # imports leave no garbage
        from zbroker.cli.root import cli
        from zbroker.cli.terminal import silence_broken_stderr
    except KeyboardInterrupt:
        raise SystemExit(130) from None

    # No collection, not even the one at exit, needs to search these modules. A command's own objects stay collectable.
    gc.freeze()
    gc.enable()
    atexit.register(silence_broken_stderr)
    cli(prog_name="zbroker")
