"""`zbroker app`: runs, shows, resets and deletes stream apps.

`app run` imports the user's program. With one worker, it runs the app in this process. With more, this process only
supervises: it starts the same command once for each worker, with the hidden option `--worker-number`. A child that is
killed by a signal is started again, and one that exits with an error stops all. Each child stops when its standard
input ends, so the children also end if the parent is killed.

The other commands ask the cluster through `AppAdmin`, and do not need the program.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from zbroker.base.service_reports import NAME_VARIABLE
from zbroker.base.system.terminal import wait_for_input
from zbroker.base.text import command_line
from zbroker.cli.errors import CommandGroup, advising_to_wait
from zbroker.cli.formatting import (
    align_facts,
    escape_text,
    format_count,
    format_known,
    format_record_rate,
    format_size,
    format_timestamp,
)
from zbroker.cli.help import epilog
from zbroker.cli.parsing import (
    WholeNumber,
    check_exclusive,
    client_options,
    json_option,
    key_option,
    wait_for_cluster_option,
    watch_option,
    yes_option,
)
from zbroker.cli.terminal import (
    can_ask,
    confirm,
    log_to_stderr,
    on_terminal,
    print_error,
    print_info,
    print_json,
    print_json_line,
    print_line,
    print_list,
    print_stderr,
    print_table,
    watch,
)
from zbroker.errors import AppFailed, Forbidden, InvalidApp, ZBrokerError

if TYPE_CHECKING:
    from zbroker.streams import App, AppAdmin
    from zbroker.streams.admin import AppDescription, RetryResult

STOP_TIMEOUT_S = 9.0
"""How long a worker in a child process gets to stop in order, before it is ended by force."""
POLL_S = 0.1
RESTART_PAUSE_S = 1.0
PARENT_WAIT_S = 3600.0

_COLUMNS = ("stage", "task", "worker", "lag", "rate", "watermark", "state", "processed", "late", "failed")
_NUMBERS = ("task", "lag", "rate", "state", "processed", "late", "failed", "workers")

_app_argument = click.argument("name", metavar="APP")


@click.group(cls=CommandGroup, epilog=epilog("zbroker app run spending:app --workers 2", "zbroker app show spending"))
def app() -> None:
    """Run, show, reset and delete stream apps."""


def _open_admin(servers: str, timeout: float) -> AppAdmin:
    from zbroker.streams import AppAdmin

    return AppAdmin(servers, timeout)


# Run ----------------------------------------------------------------------------------------------


@app.command(epilog=epilog("zbroker app run spending:app --workers 4", "zbroker app run jobs/nightly.py --until-end"))
@click.argument("target", metavar="MODULE[:NAME]", type=click.Path(readable=False))
@click.option("--workers", metavar="N", type=WholeNumber(1), default=1, help="Processes to run. Each uses one core.")
@click.option("--until-end", is_flag=True, help="Process the existing records, close all windows, and exit.")
@click.option("--backfill", is_flag=True, help="Take the existing records in any order, without any being late.")
@click.option("--afresh", is_flag=True, help="First discard the app's state and empty its output topics.")
@yes_option
@click.option("--check", is_flag=True, help="Only check that the program fits its topics and its stored state.")
@wait_for_cluster_option
@click.option("--servers", metavar="HOST:PORT[,…]", help="Nodes to connect to, in place of those in the program.")
@key_option
@click.option("--worker-number", type=int, hidden=True)
def run(
    target: str,
    workers: int,
    until_end: bool,
    backfill: bool,
    afresh: bool,
    yes: bool,
    check: bool,
    wait_for_cluster: bool,
    servers: str | None,
    worker_number: int | None,
) -> None:
    """Run a stream app until Ctrl-C.

    MODULE is a module or a file, and NAME the variable in it that holds the App (by default `app`). Run the same
    command on other machines to share the work. A worker that is killed is started again, and a worker that fails stops
    the others.

    Use --backfill after loading files with old data. Windows close only when the existing records are read, and then
    the app goes on live. An interrupted backfill continues at the next start.

    Use --afresh after an edit, to compute all results again. It lists what it will discard, and asks first. It refuses
    if a worker runs, processed input has expired, or an output may have records of another program. Run it
    by hand: a service without a schedule must not have it.
    """
    check_exclusive(afresh=afresh, check=check)
    check_exclusive(
        afresh=afresh, **{"wait-for-cluster": wait_for_cluster}
    )  # a service would lose its state at each start
    log_to_stderr()
    from zbroker.streams.worker.startup import workers_refused

    with workers_refused() if check or afresh else contextlib.nullcontext():
        program = load_app(target)
    pipelines = ", ".join(pipeline.name for pipeline in program.pipelines())
    if check:
        from zbroker.streams.worker.worker import check_start

        check_start(program.pipelines(), servers or program.settings.servers, program.settings.key, backfill=backfill)
        print_line(f"app {program.name} ({pipelines}) fits its topics and its stored state")
        return
    if afresh:
        _discard_results(program, servers, yes=yes)
    if worker_number is not None:
        _become_child(program, worker_number)
    elif not until_end:
        print_info(f"starting app {program.name} ({pipelines}) with {format_count(workers, 'worker')}; Ctrl-C stops it")
    begins_again = afresh or any(pipeline.is_temporary for pipeline in program.pipelines())
    with contextlib.ExitStack() as reports:
        if until_end and worker_number is None and not (begins_again or wait_for_cluster):
            reports.enter_context(_saying_if_nothing_is_new(program, servers))
        _run_workers(
            program, target, workers, servers, until_end=until_end, backfill=backfill, wait_for_cluster=wait_for_cluster
        )


def _run_workers(
    program: App,
    target: str,
    workers: int,
    servers: str | None,
    *,
    until_end: bool,
    backfill: bool,
    wait_for_cluster: bool,
) -> None:
    if workers > 1:
        if backfill:  # only once, or a worker that starts late or again would find the windows closed
            with advising_to_wait(is_waiting=wait_for_cluster):
                program._begin_backfill(servers, wait_for_cluster=wait_for_cluster)
        options = (["--until-end"] if until_end else []) + (["--servers", servers] if servers else [])
        if wait_for_cluster:
            options.append("--wait-for-cluster")
        _supervise([sys.executable, "-m", "zbroker", "app", "run", target, *options], workers)
        return
    try:
        with advising_to_wait(is_waiting=wait_for_cluster):
            program.run(servers, until_end=until_end, backfill=backfill, wait_for_cluster=wait_for_cluster)
    except AppFailed as error:
        _print_traceback(error.__cause__)
        raise


def _admin_of(program: App, servers: str | None) -> AppAdmin:
    from zbroker.streams import AppAdmin

    return AppAdmin(servers or program.settings.servers, key=program.settings.key)


def _discard_results(program: App, servers: str | None, *, yes: bool) -> None:
    from zbroker.operations.consequences.final_views import store_losses
    from zbroker.streams.afresh import FreshStart

    with _admin_of(program, servers) as admin:
        plan = FreshStart(admin, program.pipelines())
        for change in plan.changes():
            print_info(f"--afresh discards {change}")
        for warning in plan.warnings():
            print_error(warning, kind="warning")
        if not (yes or can_ask()):
            raise click.ClickException("nothing was changed; without a terminal, --afresh needs --yes")
        if plan.changes() and not yes:
            confirm(lambda: "discard these for good, and compute the results again?")
            plan = FreshStart(admin, program.pipelines())  # the answer may have taken any time
        admin._run(store_losses({topic for pipeline in program.pipelines() for topic in pipeline.outputs}))
        plan.apply()


@contextlib.contextmanager
def _saying_if_nothing_is_new(program: App, servers: str | None) -> Iterator[None]:
    """Says so if no worker meets a record or an erasure during a block. After an edit, that looks like success."""
    with _admin_of(program, servers) as admin:
        with advising_to_wait(is_waiting=False):
            before = _work_done(admin, program)
        yield
        with contextlib.suppress(ZBrokerError):  # the run has succeeded all the same
            after = _work_done(admin, program)
            if after is not None and after[:2] == (0, 0):
                print_info(f"app {program.name} has found no records to process")
            elif after is not None and after == before:
                advice = "" if os.environ.get(NAME_VARIABLE) else "; to compute its results again, add --afresh"
                print_info(f"app {program.name} has found nothing new{advice}")


def _work_done(admin: AppAdmin, program: App) -> tuple[int, int, list[str]] | None:
    """Returns how many records a program has read and written in all, and which erasures it has applied last.

    Returns None if that is unknown, or records wait.
    """
    from zbroker.streams.topology import is_app_topic

    stages = {stage.name for pipeline in program.pipelines() for stage in pipeline.stages}
    try:
        tasks = [task for task in admin.describe_app(program.name).tasks if task.stage in stages]
        erasures = admin._applied_erasures(program.name)
    except (InvalidApp, Forbidden):  # the app has never run, or its worker will say what is wrong
        return None
    if any(task.lag for task in tasks):
        return None
    readers = [task for task in tasks if not all(map(is_app_topic, task.inputs))]
    return sum(task.processed for task in readers), sum(task.written for task in tasks), erasures


def load_app(target: str) -> App:
    """The app that `module:name` or `file.py:name` stands for."""
    from zbroker.streams import App

    module, colon, name = target.rpartition(":")
    if not colon or not name.isidentifier():
        module, name = target, "app"
    if module.endswith(".py") and not Path(module).is_file():
        raise InvalidApp(f"there is no file {module}")
    folder, module = (Path(module).parent, Path(module).stem) if module.endswith(".py") else (Path(), module)
    sys.path.insert(0, str(folder.resolve()))
    try:
        loaded = importlib.import_module(module)
    except Exception as error:
        _print_traceback(error)
        reason = error if isinstance(error, ZBrokerError) else f"{type(error).__name__}: {error}"
        raise InvalidApp(f"{target} cannot be loaded: {reason}") from error
    found = getattr(loaded, name, None)
    if not isinstance(found, App):
        apps = [f"{module}:{one}" for one, value in vars(loaded).items() if isinstance(value, App)]
        raise InvalidApp(
            f"{getattr(loaded, '__file__', module)} has no App named {name!r}; it has: {', '.join(apps) or 'none'}"
        )
    return found


def _print_traceback(error: BaseException | None) -> None:
    """Shows the lines of the application's own code through which an exception came."""
    ours = (str(Path(__file__).parents[2]) + os.sep, str(Path(importlib.__file__).parent), "<frozen")
    frames = traceback.extract_tb(None if error is None else error.__traceback__)
    if lines := traceback.format_list([frame for frame in frames if not frame.filename.startswith(ours)]):
        print_stderr("Traceback (most recent call last):\n" + "".join(lines).rstrip())


def _become_child(program: App, number: int) -> None:
    """Takes a port of its own, and stops when standard input ends: the parent has closed it, or was killed."""
    from msgspec.structs import replace

    from zbroker.base.units import Address

    if (http := program.settings.http) is not None:
        program.settings = replace(program.settings, http=Address(http.host, http.port + number))

    def stop_with_parent() -> None:
        while not wait_for_input(0, PARENT_WAIT_S):  # on Windows, a read that blocks would hold up imports of DLLs
            pass
        deadline = time.monotonic() + STOP_TIMEOUT_S
        while time.monotonic() < deadline:
            # Again and again, since the worker may not have started yet. Ctrl-C reaches the worker by itself.
            program._stop(on_purpose=False)
            time.sleep(POLL_S)
        os._exit(1)

    threading.Thread(target=stop_with_parent, daemon=True).start()


def _supervise(command: list[str], count: int) -> None:
    def start(number: int) -> subprocess.Popen[bytes]:
        return subprocess.Popen([*command, "--worker-number", str(number)], stdin=subprocess.PIPE)

    children: list[subprocess.Popen[bytes]] = []
    try:
        children.extend(map(start, range(count)))
        while any(child.poll() != 0 for child in children):
            time.sleep(POLL_S)
            for number, child in enumerate(children):
                status = child.poll() or 0
                if status > 0:
                    raise click.ClickException(f"worker {child.pid} has failed, so the others are stopped")
                if status < 0:
                    print_error(f"worker {child.pid} was killed by signal {-status}; starting another", kind="warning")
                    _end([child])
                    time.sleep(RESTART_PAUSE_S)
                    children[number] = start(number)
    except KeyboardInterrupt:
        pass  # the way to stop an app
    finally:
        _end(children)


def _end(children: list[subprocess.Popen[bytes]]) -> None:
    deadline = time.monotonic() + STOP_TIMEOUT_S
    with contextlib.suppress(subprocess.TimeoutExpired, KeyboardInterrupt):
        for child in children:
            assert child.stdin is not None
            child.stdin.close()
        for child in children:
            child.wait(deadline - time.monotonic())
    for child in children:
        child.kill()
        child.wait()


# List and show ------------------------------------------------------------------------------------


@app.command("list", epilog=epilog("zbroker app list"))
@json_option
@client_options
def list_apps(servers: str, timeout: float, as_json: bool) -> None:
    """List the apps that have run on the cluster.

    The exit status is 1 if an app cannot be read. That app is still listed.
    """
    with _open_admin(servers, timeout) as admin:
        apps = admin.apps()
    print_list(
        apps,
        as_json,
        ["app", "workers", "pipelines"],
        lambda found: [found.name, str(len(found.workers)), "?" if found.error else ", ".join(found.pipelines)],
        numbers=_NUMBERS,
        empty="there are no apps yet; `zbroker app run MODULE` starts one",
    )
    if unreadable := [found for found in apps if found.error]:
        for found in unreadable:
            print_error(f"app {found.name}: {found.error}")
        raise SystemExit(1)


@app.command(epilog=epilog("zbroker app show spending", "zbroker app show spending --watch --json"))
@_app_argument
@watch_option
@json_option
@client_options
def show(servers: str, timeout: float, name: str, watch: float | None, as_json: bool) -> None:
    """Show an app's tasks: lag, rate, watermark, state and errors.

    The figures come from each task's last commit, so they are also available for a stopped app.
    """
    with _open_admin(servers, timeout) as admin:
        found = admin.describe_app(name)
        if watch is not None:
            _watch_app(admin, name, watch, as_json)
        elif as_json:
            print_json(found)
        else:
            _print_app(found)


def _watch_app(admin: AppAdmin, name: str, pause: float, as_json: bool) -> None:
    for found in watch(lambda: admin.describe_app(name), pause):
        if found is None:
            continue
        if as_json:
            print_json_line(found)
        else:
            if on_terminal():
                click.clear()
            _print_app(found)


def _print_app(found: AppDescription) -> None:
    from zbroker.streams.admin import rules_of_steps

    for line in align_facts([("app", found.name), ("workers", escape_text(", ".join(found.workers)) or "none")]):
        click.echo(line)
    rows = [
        [
            escape_text(task.stage), str(task.task), escape_text(task.worker or "-"), format_known(task.lag),
            format_known(task.rate, format_record_rate),
            format_known(task.watermark, format_timestamp, "-"), format_size(task.state_bytes), str(task.processed),
            str(task.late), str(task.failed),
        ]
        for task in found.tasks
    ]  # fmt: skip
    click.echo()
    print_table(_COLUMNS, rows, numbers=_NUMBERS)
    for rule, since in rules_of_steps(found.tasks):
        click.echo(escape_text(f"{rule} since {format_timestamp(since)}" if since else rule))
    for task in found.tasks:
        if task.error:
            verb = "has stopped" if task.stopped else "had this error last"
            click.echo(escape_text(f"{task.stage}/{task.task} {verb}: {task.error}"))
        if task.waiting and (task.worker or task.lag is None):
            click.echo(escape_text(f"{task.stage}/{task.task} waits for {task.waiting}"))


# Retry, skip, reset and delete --------------------------------------------------------------------


@app.command(epilog=epilog("zbroker app retry spending", "zbroker app retry spending --pipeline alerts"))
@_app_argument
@click.option("--pipeline", metavar="NAME", help="Retry only the records of this pipeline.")
@json_option
@client_options
def retry(servers: str, timeout: float, name: str, pipeline: str | None, as_json: bool) -> None:
    """Retry the records that an app has set aside.

    Start the corrected app first. Each record that was set aside goes to the pipeline in which it failed, once,
    even if the command is repeated or killed. A record that fails again is set aside again. A record whose window has
    closed is late. The exit status is 1 if records have failed, were late, or cannot be used.
    """
    with _open_admin(servers, timeout) as admin:
        result = admin.retry(name, pipeline)
    if as_json:
        print_json(result)
    else:
        _print_retry(name, result)
    if result.unusable or any(one.failed or one.late for one in result.pipelines):
        raise SystemExit(1)


def _print_retry(name: str, result: RetryResult) -> None:
    if not result.pipelines:
        print_line(f"app {name} has no records to retry")
    for one in result.pipelines:
        print_line(f"pipeline {one.pipeline}: retried {format_count(one.retried, 'record')}")
        if one.failed:
            failed = format_count(one.failed, "record")
            show = command_line("app show", name)
            print_error(f"pipeline {one.pipeline} has set {failed} aside meanwhile; `{show}` has the error", "warning")
        if one.late:
            print_error(
                f"pipeline {one.pipeline} has found {format_count(one.late, 'record')} late meanwhile, so its windows "
                "lack them. To compute all results again, run the app with --afresh",
                "warning",
            )
    for some in result.unusable:
        whose = f" of pipeline {some.pipeline}" if some.pipeline else ""
        count = format_count(some.count, "record")
        print_error(f"{count}{whose} cannot be retried: {some.reason}. The first is in {some.first}", "warning")


@app.command(epilog=epilog("zbroker app skip spending"))
@_app_argument
@yes_option
@client_options
def skip(servers: str, timeout: float, name: str, yes: bool) -> None:
    """Skip the records that have stopped an app.

    This skips an input record that raises an exception, input that is deleted or damaged, or a batch of results that
    the output topic refuses. Deleted input is skipped in all partitions at once. After an erasure that the app cannot
    follow, this accepts its present results. The change takes effect when the app next starts. On a terminal, the
    command asks first.
    """
    with _open_admin(servers, timeout) as admin:
        errors = admin.skip(name, dry_run=True)
        if not errors:
            show = command_line("app show", name)
            raise click.ClickException(f"app {name} has nothing that can be skipped; see `{show}`")
        for error in errors:
            print_info(error)
        confirm(lambda: "skip these records permanently?", yes=yes)
        admin.skip(name)
    print_info(f"app {name} skips them at its next start")


@app.command(epilog=epilog("zbroker app reset spending", "zbroker app reset spending --pipeline alerts"))
@_app_argument
@click.option("--pipeline", metavar="NAME", help="Reset only this pipeline.")
@yes_option
@client_options
def reset(servers: str, timeout: float, name: str, pipeline: str | None, yes: bool) -> None:
    """Reset a stopped app, so that it starts over.

    Its state and its positions are discarded. The next start replaces the rows of .to_table(), if their input is still
    there. Topics of .to() get the results a second time; `zbroker app run --afresh` empties them first.
    On a terminal, the command asks first.

    If the app runs as a service, use `zbroker service stop` before the reset, and `zbroker service start` after it.
    """
    what = f"app {name}" if pipeline is None else f"pipeline {pipeline} of app {name}"
    with _open_admin(servers, timeout) as admin:
        with contextlib.suppress(ZBrokerError):  # a reset is also the way out of a state that cannot be read
            for risk in admin.reset_risks(name, pipeline):
                print_error(risk, kind="warning")
        confirm(lambda: f"discard the state of {what} for good?", yes=yes)
        admin.reset_app(name, pipeline)
    print_info(f"reset {what}; results of .to() stay in their topics, unless the next run has --afresh")


@app.command(epilog=epilog("zbroker app delete spending"))
@_app_argument
@yes_option
@client_options
def delete(servers: str, timeout: float, name: str, yes: bool) -> None:
    """Delete a stopped app's state, internal topics and group.

    Its input and output topics stay. On a terminal, the command asks first.
    """
    with _open_admin(servers, timeout) as admin:
        confirm(lambda: f"delete app {name} with its state for good?", yes=yes)
        admin.delete_app(name)
    print_info(f"deleted app {name}")
