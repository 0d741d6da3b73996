"""`zbroker work`: runs a command for each job of a queue.

Each job has a thread, which starts the command with the job's value as its standard input, and waits for it. The exit
status decides: 0 finishes the job, `REJECT_STATUS` makes it dead, and any other retries it. A job is *released*, which
gives it back without blame, if the worker's own stop has ended its command. A `Keeper` starts the commands, and kills
them if this process dies, so that no command goes on with a job that another worker gets.

Signals never raise here, since that could leave a command running that nobody knows of. They stop the worker or kill
the commands, and each job's thread then sees its command end.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import threading
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

import click

from zbroker.base.lease_limit import LEASES_MAX
from zbroker.base.signals import handling_signals, not_ignored
from zbroker.base.system.signals import HANG_UP, STOP_SIGNALS
from zbroker.cli.commands.queue import set_option
from zbroker.cli.errors import advising_to_wait
from zbroker.cli.help import epilog
from zbroker.cli.parsing import SECONDS, QueueName, TopicName, WholeNumber, client_options, wait_for_cluster_option
from zbroker.cli.programs import cannot_start, check_program
from zbroker.cli.terminal import ReaderGone, is_reader_gone, log_to_stderr, print_error, print_info
from zbroker.formats.message_parts import OmittedParts

if TYPE_CHECKING:
    from zbroker.base.system.children import Child, Keeper
    from zbroker.client.worker.job import Job
    from zbroker.client.worker.worker import QueueWorker

REJECT_STATUS = 65
"""`EX_DATAERR` of sysexits.h: the input is wrong."""
TAIL_BYTES = 900
"""Of a command's standard error, for the job's error. With the status, that is what a coordinator keeps."""
KEY_BYTES_MAX = 32_000
"""A longer key is left out of the environment, where it could keep the command from starting."""
SIGNAL_DELAY_S = 1.0
"""How much later than a command the worker may get a signal that is sent to both, as systemd does."""
DRAIN_S = 1.0
"""How long standard error is awaited after a command's end. A child that it has left behind may keep it open."""
LOOK_S = 0.2
FROZEN_DELAY_S = 1.0
"""How much later than its timeout a command is killed if the worker is frozen, as after Ctrl-Z."""


class _TakesCommand(click.Command):
    """Passes what follows `--` as the argument `command`. Click would take it for more topics."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        at = args.index("--") if "--" in args else len(args)
        command = args[at + 1 :]
        if not (command or ctx.resilient_parsing or set(args) & set(ctx.help_option_names)):
            raise click.UsageError("the command is missing: write it after --, as in `--queue resize -- ./resize.sh`")
        rest = super().parse_args(ctx, args[:at])
        ctx.params["command"] = command
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "-- COMMAND [ARGUMENT]..."]


@click.command(
    cls=_TakesCommand,
    epilog=epilog(
        "zbroker work photos --queue resize --concurrency 4 --job-timeout 10m -- ./resize.sh",
        "zbroker work urgent normal --queue mail --set attempts=9 --until-empty -- sendmail -t",
    ),
)
@click.argument("topics", metavar="[TOPIC]...", type=TopicName(), nargs=-1)
@click.option("--queue", metavar="NAME", type=QueueName(), required=True, help="The queue to take jobs from.")
@set_option
@click.option(
    "--concurrency",
    type=WholeNumber(1, LEASES_MAX),
    default=1,
    show_default=True,
    help="How many commands run at a time.",
)
@click.option(
    "--prefetch",
    type=WholeNumber(0, LEASES_MAX - 1),
    default=0,
    show_default=True,
    help="How many extra jobs to lease in advance. This speeds up short commands. It has no effect with attempts=1.",
)
@click.option(
    "--job-timeout", metavar="SECONDS", type=SECONDS, help="Kill a command after this long, and retry its job."
)
@click.option("--until-empty", is_flag=True, help="End once no job is waiting, delayed or leased.")
@wait_for_cluster_option
@client_options
def work(
    topics: tuple[str, ...],
    queue: str,
    pairs: Sequence[tuple[str, str]],
    concurrency: int,
    prefetch: int,
    job_timeout: float | None,
    until_empty: bool,
    wait_for_cluster: bool,
    servers: str,
    timeout: float,
    command: list[str],
) -> None:
    """Run a command for each job of a queue.

    The queue is declared if it lacks one of the topics or settings. A topic's second queue would run its finished jobs
    again, so it needs `zbroker queue declare` or --set start=latest. Topics that are listed first have priority.
    Without topics, the worker takes jobs from all topics of the queue.

    The command runs without a shell. Its standard input is the job's value, and its environment has ZBROKER_JOB_TOPIC,
    ZBROKER_JOB_PARTITION, ZBROKER_JOB_OFFSET, ZBROKER_JOB_ATTEMPT and, if the key is text, ZBROKER_JOB_KEY. Exit status
    0 finishes the job, 65 marks it as dead, and any other status retries it.

    Ctrl-C or SIGTERM releases prefetched jobs, and waits for the running commands. A second signal kills the commands,
    and releases their jobs. A command's child processes are killed when its job fails or times out, and when the worker
    exits for any reason.
    """
    from zbroker.base.system.children import Keeper
    from zbroker.client.worker.worker import QueueWorker

    if concurrency + prefetch > LEASES_MAX:
        raise click.UsageError(
            f"--concurrency and --prefetch add up to {concurrency + prefetch}, but a worker has at most "
            f"{LEASES_MAX} jobs"
        )
    check_program(command[0])
    log_to_stderr()
    logger = logging.getLogger("zbroker")
    click.get_current_context().call_on_close(partial(logger.setLevel, logger.level))
    logger.setLevel(logging.INFO)  # that a queue was declared is worth a line
    logger.handlers[0].setLevel(logging.INFO)
    worker = QueueWorker(
        servers, *topics, queue=queue, settings=dict(pairs), job_timeout=job_timeout, request_timeout=timeout,
        wait_for_cluster=wait_for_cluster, client_id="zbroker-work",
    )  # fmt: skip
    keeper = Keeper()
    commands = Commands(command, worker, keeper, job_timeout)
    advice = advising_to_wait(is_waiting=wait_for_cluster)
    with advice, handling_signals(not_ignored(STOP_SIGNALS), commands.on_signal), worker, keeper:
        worker.run(commands.run, concurrency=concurrency, prefetch=prefetch, until_empty=until_empty)
    if commands.error is not None:
        raise commands.error
    if commands.first_signal:
        click.get_current_context().exit(128 + commands.first_signal)


class Commands:
    """Runs one command for each job, in any number of threads, and gives the job the outcome that its end means."""

    def __init__(
        self, command: Sequence[str], worker: QueueWorker, keeper: Keeper, timeout: float | None = None
    ) -> None:
        from zbroker.client.latch import Latch

        self.error: Exception | None = None
        """Why no more commands can run."""
        self.first_signal = 0
        self._command = command
        self._worker = worker
        self._keeper = keeper
        self._kill_after = None if timeout is None else timeout + FROZEN_DELAY_S
        self._running: set[Job] = set()
        self._signalled = Latch()
        self._is_aborted = False
        advice = "a QueueWorker in Python has them in job.headers"
        self._omitted = OmittedParts(partial(print_error, kind="warning"), "the command's input", advice)

    def run(self, job: Job) -> None:
        """The worker's handler."""
        self._omitted.check([job])
        self._running.add(job)
        try:
            self._run(job)
        finally:
            self._running.discard(job)

    def _run(self, job: Job) -> None:
        try:
            child, errors = self._start(job)
        except OSError as error:
            self._give_up(job, cannot_start(self._command[0], error))
            return
        with contextlib.closing(child):
            job._interrupt = child.kill
            if self._is_aborted or job._timed_out:
                child.kill()
            status, tail = _wait(child, errors)
        if status:
            self._on_failure(job, status, tail)

    def _start(self, job: Job) -> tuple[Child, int]:
        """Starts a job's command. Returns it with the descriptor from which to read its standard error."""
        reader, writer = os.pipe()
        try:
            child = self._keeper.start(
                self._command,
                value=job.value or b"",
                stderr=writer,
                env=job_environment(job),
                may_leave_children=True,
                kill_after=self._kill_after,
            )
        except BaseException:
            os.close(reader)
            raise
        finally:
            os.close(writer)
        return child, reader

    def _on_failure(self, job: Job, status: int, tail: str) -> None:
        number = -status if status < 0 else status - 128  # a shell reports a signal this way
        if job._timed_out:
            job.retry()  # as the worker has done already; returning without an outcome would be an ack
        elif self._is_aborted or (number in STOP_SIGNALS and self._signalled.wait(SIGNAL_DELAY_S)):
            job.release()
        elif is_reader_gone():  # every command would fail, until all jobs are dead
            self._give_up(job, ReaderGone())
        else:
            what = f"exit status {status}" if status > 0 else f"killed by signal {number} ({signal.strsignal(number)})"
            (job.reject if status == REJECT_STATUS else job.retry)(error=f"{what}: {tail}" if tail else what)
            print_error(f"{job!r} {'is rejected' if status == REJECT_STATUS else 'has failed'}: {what}", "warning")

    def _give_up(self, job: Job, error: Exception) -> None:
        self.error = error
        self._worker.stop()
        job.release()

    def on_signal(self, number: int) -> None:
        """Stops the worker at the first signal, and kills the commands at the second."""
        from zbroker.client.logger import log

        if not self.first_signal:
            self.first_signal = number
            self._worker.stop()
            self._signalled.set()
            if self._running:
                sentence = "waiting for the running commands; a second signal kills them, and gives their jobs back"
                log.call_later(partial(print_info, sentence))
        elif number != HANG_UP:  # when a terminal closes, the system and the shell both send it
            self._is_aborted = True
            for job in list(self._running):
                if job._interrupt is not None:
                    job._interrupt()


def job_environment(job: Job) -> dict[str, str]:
    """The environment of a job's command."""
    environment = dict(os.environ)
    for field in ("topic", "partition", "offset", "attempt"):
        environment[f"ZBROKER_JOB_{field.upper()}"] = str(getattr(job, field))
    environment.pop("ZBROKER_JOB_KEY", None)  # of a job whose command has started this worker
    if job.key is not None and b"\0" not in job.key and len(job.key) <= KEY_BYTES_MAX:
        with contextlib.suppress(UnicodeDecodeError):
            job.key.decode()
            environment["ZBROKER_JOB_KEY"] = os.fsdecode(job.key)  # the same bytes in any locale
    return environment


def _wait(child: Child, errors: int) -> tuple[int, str]:
    """Passes a command's standard error on until it ends. Returns its exit status and the last of that text."""
    tail = bytearray()
    reader = threading.Thread(target=_pass_on, args=(errors, tail), daemon=True)
    reader.start()
    status = None
    while status is None:
        status = child.wait(LOOK_S)  # not endless: Python handles a signal that comes just before a wait only after it
    reader.join(DRAIN_S)
    return status, tail.decode(errors="replace").encode()[-TAIL_BYTES:].decode(errors="ignore").strip()


def _pass_on(errors: int, tail: bytearray) -> None:
    with open(errors, "rb", buffering=0) as pipe:
        while chunk := pipe.read(1 << 16):
            tail[:] = (tail + chunk)[-TAIL_BYTES:]
            # Not by `sys.stderr`, whose lock this thread might hold when the interpreter ends.
            with contextlib.suppress(OSError):
                while chunk:
                    chunk = chunk[os.write(2, chunk) :]
