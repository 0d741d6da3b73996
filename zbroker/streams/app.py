"""Defines `App`, the public class with which a program describes its stream processing, and runs it.

The constructor checks the options, and divides them into those of tasks and those of a worker. `stream`, `table`,
`each` and `batches` only describe pipelines, and use no network. `run` and `started` then start a `Worker` for them,
`simulate` runs them in a test without a node, and `state` reads what the workers have committed.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime, tzinfo
from functools import cache, partial
from pathlib import Path
from typing import Any, Literal, TypeVar, get_args, get_origin

import msgspec

from zbroker.base.local_paths import remote_path_problem
from zbroker.base.units import UnitError, parse_address, parse_size
from zbroker.client.admin.admin import parse_offset_spec
from zbroker.client.base_client import parse_server_argument
from zbroker.client.serializers import Deserializer, Serializer
from zbroker.errors import InvalidApp
from zbroker.formats.zones import parse_zone
from zbroker.shared.topics import MIB, PARTITIONS_MAX, check_name
from zbroker.streams.aggregates import Field, field_name, getter
from zbroker.streams.functions import Function, in_zone
from zbroker.streams.operators.base import Clock
from zbroker.streams.operators.batches import Batches, FrameFormat, load_library
from zbroker.streams.simulation import AppSimulation
from zbroker.streams.state_view import StateReader, StateView
from zbroker.streams.stream import Builder, Stream, Table
from zbroker.streams.task import flaws
from zbroker.streams.task.progress import TaskSettings
from zbroker.streams.topology import Pipeline, Source, Step, check_app_name
from zbroker.streams.values import decoder, encoding_of
from zbroker.streams.windows import Duration, milliseconds
from zbroker.streams.worker.host import log
from zbroker.streams.worker.signals import INTERRUPT_AFTER, ended_by_signals, stopped_by_signals
from zbroker.streams.worker.startup import Startup
from zbroker.streams.worker.worker import Worker, WorkerSettings, register_app

F = TypeVar("F", bound=Callable[..., Any])
OnMalformed = Literal["set_aside", "raise"]
Guarantee = Literal["exactly_once", "at_least_once"]
OutOfRange = Literal["raise", "earliest"]
OnErasure = Literal["raise", "accept"]


class App:
    """A stream processing app. It reads topics, processes each record exactly once, and writes the results to topics.

        app = App("spending", "localhost:5550")
        minutes = app.stream("orders").key("user").window(tumbling("1m"), timestamp="start")
        minutes.aggregate(spent=total("amount")).to("spent")

        if __name__ == "__main__":
            app.run()

    The exactly-once guarantee also applies after a crash. Side effects outside zbroker, such as emails and HTTP calls,
    may happen more than once. `docs/guides/streams.md` is the guide.

    Args:
        name: up to 64 letters, digits, `_` and `-`. Processes with the same name share the work and the state.
        servers: `"host:port"` of one or more nodes. Defaults to `ZBROKER_SERVERS`, then to the servers in the key file,
            then to `localhost:5550`.
        key: the path of a key file. Defaults to `ZBROKER_KEY`.

        start: where a new pipeline begins: `"earliest"`, `"latest"` or a `datetime`. Tables are always read from the
            beginning.
        on_out_of_range: what to do if records were deleted before the app processed them. With `"earliest"`, the app
            logs a warning and continues.
        on_erasure: what to do if state or results depend on erased records, and forgetting a key does not mend that.
            With `"accept"`, the app keeps those results and continues.
        on_error: a topic for records that raise an exception. Without it, an exception in your function stops the app.
        on_malformed: what a pipeline without `on_error` does with a record that cannot be decoded, or lacks a usable
            time, key or field. By default, it sets the record aside in the topic `_streams.NAME.errors`. With
            `"raise"`, the app stops, as it always does with `until_end` and in a simulation.
        guarantee: `"at_least_once"` is faster than the default, but results may be written twice. A pipeline's last
            stage then writes its results before it commits. The setting has no effect if that stage has state.

        history: how many bytes each window or join keeps in each task, so that records count in any order of arrival.
            Defaults to `"32MiB"`, which holds the minutes of 200 keys for about a week.
        clock: with `"shared"`, any record moves the time of all keys, and a record is late once that time has passed
            its window. With `"key"`, only a key's own records and its silence fire its timers. By default, other keys'
            records also fire timers in old data.
        late: a topic for late records. Late records are counted and logged even without this topic. Set `history` too,
            or the topic also gets the records that arrive out of order: `docs/reference/windows.md` has the rules.
        idle: if a partition has no new record for this long, event time advances without waiting for the partition.
        future: a record whose time is further ahead of the broker's clock does not move event time. It still counts in
            the window of its timestamp.

        tasks: the number of tasks that process the records after a `.key()`. The number is fixed when the app first
            starts. Defaults to the number of input partitions, up to 8. A join with a table uses the table's number of
            partitions instead, unless the table has `broadcast`.
        concurrency: how many calls of an async function run at a time.
        memory: the size of all caches and buffers of a worker. State that does not fit stays on disk.
        state_dir: the folder for the local copy of the state. Defaults to `ZBROKER_STATE_DIR`, then to
            `zbroker/streams` in `XDG_CACHE_HOME` or `~/.cache`.
        session_timeout: if a worker is killed or freezes, its tasks move to other workers after this time.
        stuck_after: if one call of a function takes this long, the worker gives its tasks to other workers.
        commit_interval: how often the app commits work that has produced no result. Results are committed at once. A
            longer interval means fewer writes.
        http: `"host:port"` at which the worker serves `/metrics`.

    Raises:
        InvalidApp: an argument is invalid. The constructor does not use the network.
        InvalidRequest: an argument for the connection, such as `servers`, is invalid.
    """

    def __init__(
        self,
        name: str,
        servers: str | Iterable[str] | None = None,
        *,
        key: str | os.PathLike[str] | None = None,
        start: Literal["earliest", "latest"] | datetime = "earliest",
        on_out_of_range: OutOfRange = "raise",
        on_erasure: OnErasure = "raise",
        on_error: str | None = None,
        on_malformed: OnMalformed = "set_aside",
        guarantee: Guarantee = "exactly_once",
        history: str | int | None = None,
        clock: Clock | None = None,
        late: str | None = None,
        idle: Duration = "5s",
        future: Duration = "1h",
        tasks: int | None = None,
        concurrency: int = 64,
        memory: str | int = "256MiB",
        state_dir: str | os.PathLike[str] | None = None,
        session_timeout: Duration = "10s",
        stuck_after: Duration = "5m",
        commit_interval: Duration = "5s",
        http: str | None = None,
    ) -> None:
        self.name = check_app_name(name)
        for option, given, choices in (
            ("guarantee", guarantee, Guarantee),
            ("on_out_of_range", on_out_of_range, OutOfRange),
            ("on_erasure", on_erasure, OnErasure),
            ("on_malformed", on_malformed, OnMalformed),
            ("clock", "key" if clock is None else clock, Clock),
        ):
            if given not in get_args(choices):
                raise InvalidApp(f"{option}: found {given!r}, expected {' or '.join(map(repr, get_args(choices)))}")
        if on_error is not None and on_malformed == "raise":
            raise InvalidApp('on_error sets malformed records aside too; leave out either it or on_malformed="raise"')
        for option, number in (("tasks", 1 if tasks is None else tasks), ("concurrency", concurrency)):
            if not isinstance(number, int) or not 1 <= number <= PARTITIONS_MAX:
                raise InvalidApp(f"{option}: found {number!r}, expected a number from 1 to {PARTITIONS_MAX}")
        if (memory_bytes := _parse("memory", parse_size, memory)) < MIB:
            raise InvalidApp(f"memory: found {memory!r}, expected at least 1MiB")
        _check_local("state_dir", state_dir)
        self.task_settings = TaskSettings(
            idle=_seconds("idle", idle), future=_seconds("future", future), exactly_once=guarantee == "exactly_once",
            skips_deleted=on_out_of_range == "earliest", concurrency=concurrency, memory=memory_bytes,
            commit_interval=_seconds("commit_interval", commit_interval), clock=clock,
            accepts_erasures=on_erasure == "accept",
            history=None if history is None else _parse("history", parse_size, history),
        )  # fmt: skip
        self.settings = WorkerSettings(
            servers=_servers(servers), key=None if key is None else os.fspath(key),

            start=parse_offset_spec(start), tasks=tasks,
            state_dir=None if state_dir is None else Path(state_dir).expanduser(),
            session_timeout=_seconds("session_timeout", session_timeout, 1000),
            stuck_after=_seconds("stuck_after", stuck_after, 1000),
            http=None if http is None else _parse("http", parse_address, http),
            stops_at_malformed=on_malformed == "raise",
        )  # fmt: skip
        self._builder = Builder(name, on_error, late)
        self._decoder = cache(decoder)  # a stage tells by the decoder that two streams read a topic alike
        self._state_reader = cache(StateReader)
        self._last_servers = self.settings.servers
        self._startups: weakref.WeakSet[Startup] = weakref.WeakSet()

    # Describing ---

    def stream(
        self,
        topic: str,
        value_type: Any = Any,
        *,
        time: Field = None,
        time_zone: str | None = None,
        deserializer: Deserializer = "json",
    ) -> Stream:
        """Returns a stream of a topic's records: `app.stream("orders", Order, time="created")`.

        Args:
            value_type: a msgspec `Struct`, a dataclass, or any type that msgspec decodes; values are checked against
                it. Pass `str` for plain text, or `bytes` for raw bytes. Null values are skipped, unless the type is
                `… | None`.
            time: a field name or a function that gives a record's event time. The time can be in ms since the epoch, an
                ISO 8601 string or a `datetime`. Defaults to the record's timestamp.
            time_zone: the zone of the times that have none, such as `"Europe/Berlin"`, `"UTC"` or `"+01:00"`.
            deserializer: `"json"`, `"msgpack"`, or a function that decodes the bytes. `"json"` also reads a topic with
                a Protobuf schema.
        """
        read_time = None if time is None else Function(getter(time, way_out="")).check(1)
        if time_zone is not None:
            if read_time is None:
                raise InvalidApp(
                    "time_zone= is the zone of the field that time= names; for local days, give a window tz="
                )
            read_time.call = partial(in_zone, read_time.call, _zone(time_zone))
        source = self._source(topic, value_type, deserializer)
        return Stream(self._builder, msgspec.structs.replace(source, time=read_time, time_field=field_name(time)))

    def _source(self, topic: str, value_type: Any, deserializer: Deserializer) -> Source:
        decode = self._decoder(value_type, deserializer)
        return Source(
            check_name(topic),
            decode,
            nullable=type(None) in get_args(value_type),
            value_type=f"{_name_of(value_type)} from {_name_of(deserializer)}",
            is_typed=(get_origin(value_type) or value_type) not in (Any, object, dict, list, str, bytes),
            encoding=encoding_of(decode, deserializer),
        )

    def table(
        self, topic: str, value_type: Any = Any, *, deserializer: Deserializer = "json", broadcast: bool = False
    ) -> Table:
        """Returns a table of the newest value of each key in a topic, for `Stream.join` and `Table.rows`.

        A null value deletes its key. The app reads the table to its end before it processes the joined stream. The
        other arguments are the same as for `stream`.

        Args:
            broadcast: keep the whole table in every task. Records then do not have to be repartitioned by key, and the
                table can be partitioned in any way. Use this for small tables.
        """
        source = self._source(topic, value_type, deserializer)
        return Table(msgspec.structs.replace(source, broadcast=broadcast), self._builder)

    def each(
        self,
        stream: Stream,
        *,
        to: str | None = None,
        key: Field = None,
        on_timer: Callable[..., Any] | None = None,
        ttl: Duration | None = None,
        name: str | None = None,
        serializer: Serializer = "json",
        on_error: str | None = None,
    ) -> Callable[[F], F]:
        """Decorates a function that is called for each record. The values that it yields or returns are the results.

            @app.each(faults, to="alarms", key="machine")
            def third_fault(fault: Fault, seen: State[int]):
                seen.value = (seen.value or 0) + 1
                if seen.value == 3:
                    yield {"machine": fault.machine}

        Args:
            to: the topic for the results. A result has the key of its input record. For a different key, yield
                `Out(value, key=…)`.
            key: a field or a function that gives each record a new key, as in `Stream.key`. By default, `State` and
                `Timer` are kept for the record's existing key.
            on_timer: called when a key's `Timer` is due. This function may have `State` and `Timer` parameters, and may
                yield results.
            ttl: delete a key's `State` after the key has had no record for this long, in event time.
            name: the name of the pipeline, under which its state is stored. Defaults to the function's name.
            serializer: encodes the results, as in `Stream.to`.
            on_error: the topic for records that raise an exception, as in `Stream.to`.
        """
        self._builder.use(stream)

        def decorate(function: F) -> F:
            results = (stream if key is None else stream.key(key)).process(function, on_timer=on_timer, ttl=ttl)
            root = self._builder.use(results)
            self._builder.finish(root, name or Function(function).name, to, serializer, on_error, is_function=True)
            return function

        return decorate

    def batches(
        self,
        stream: Stream,
        *,
        to: str | None = None,
        frames: FrameFormat = "polars",
        key: str | None = None,
        name: str | None = None,
        serializer: Serializer = "json",
        on_error: str | None = None,
    ) -> Callable[[F], F]:
        """Decorates a function that gets each batch of values as a data frame. The returned rows are the results.

            @app.batches(readings, to="hot", key="sensor")
            def hot(frame: polars.DataFrame):
                return frame.filter(polars.col("celsius") > 80)

        Do not rely on where one batch ends and the next begins. The other arguments are the same as for `each`.

        If a call fails, the frame is split in half repeatedly until the failing row is found. Rows that have succeeded
        are not passed again.

        Args:
            frames: `"polars"` for a `polars.DataFrame`, `"arrow"` for a `pyarrow.Table`. Install the package's `polars`
                or `arrow` extra, respectively.
            key: the column with the keys of the results. Without it, results have no key.
        """
        library, source = load_library(frames), self._builder.use(stream)

        def decorate(function: F) -> F:
            checked = Function(function).check(1)
            if checked.is_async:
                raise InvalidApp(f"{checked.name} is async, and @app.batches takes plain functions")
            step = Step((source,), partial(Batches, checked, library, key), functions=(function,))
            self._builder.finish(step, name or checked.name, to, serializer, on_error, is_function=True)
            return function

        return decorate

    def pipelines(self) -> list[Pipeline]:
        """Returns the app's pipelines. Raises `InvalidApp` if a stream has no output."""
        pipelines = self._builder.check()
        self._builder.find_updated_topics(partial(flaws.writes_versions, settings=self.task_settings))
        for pipeline in pipelines:
            pipeline.flaw = flaws.first_flaw(pipeline, self.task_settings)
        return pipelines

    # Running ---

    def run(
        self,
        servers: str | None = None,
        *,
        until_end: bool = False,
        backfill: bool = False,
        wait_for_cluster: bool = False,
    ) -> None:
        """Runs a worker in this thread.

        On Ctrl-C or SIGTERM, the worker commits its work and delivers its results, and `run` returns within 10 seconds.

        Args:
            servers: overrides the app's `servers`.
            until_end: process the records that exist now, close all windows, and return.
            backfill: keep all windows open until the records that exist now are read, so that none of them is late,
                whatever their order. An interrupted backfill continues at the next start, even without this argument.
            wait_for_cluster: if the cluster is not ready, log a message and wait instead of raising an error.

        Raises:
            ServersUnreachable: no node answered at the start. Once the app is running, it waits during an outage
                instead of raising this error.
            UnknownTopic: one of the app's topics does not exist.
            InvalidApp: the program is invalid, or does not match its topics or its stored state; or an earlier run has
                closed the windows that a `backfill` needs.
            AppFailed: a task has stopped. If a function has raised an exception, that exception is the `__cause__`.
        """
        startup = self._startup(servers, until_end, backfill)
        worker = None
        if wait_for_cluster:
            with ended_by_signals():
                worker = startup.when_cluster_answers(startup.start)
        else:
            worker = startup.start()
        if worker is not None:
            # A shutdown of the machine sends the other signals.
            with stopped_by_signals(lambda number: worker.stop(on_purpose=number == signal.SIGINT)):
                worker.run()

    @contextlib.contextmanager
    def started(self, servers: str | None = None, *, backfill: bool = False) -> Iterator[App]:
        """Runs a worker in the background during a `with` block, for tests and notebooks.

        No signal handlers are installed. The arguments are the same as for `run`.

        Raises the same errors as `run`. If a task fails, its error is logged immediately, and is raised at the end of
        the block.
        """
        startup = self._startup(servers, until_end=False, backfill=backfill)
        worker = startup.start()
        errors: list[BaseException] = []

        def run() -> None:
            try:
                worker.run()
            except BaseException as error:
                log.error("app %s has stopped: %s", self.name, error)
                errors.append(error)

        thread = threading.Thread(target=run, name=f"zbroker-app-{self.name}", daemon=True)
        thread.start()
        try:
            yield self
        finally:
            startup.stop(on_purpose=True)
            thread.join(INTERRUPT_AFTER)
            if thread.is_alive():
                log.warning("app %s stops as soon as the function that is running has returned", self.name)
            if errors:
                raise errors[0]

    def stop(self) -> None:
        """Stops this process's workers gracefully, as Ctrl-C does. Returns immediately, and is safe in any thread."""
        self._stop(on_purpose=True)

    def simulate(self, *, partitions: int | Mapping[str, int] = 1) -> AppSimulation:
        """Returns an `AppSimulation`, which runs the app in a test without a node and with a simulated clock.

        Args:
            partitions: how many partitions the app's topics have: one number for all topics, or a dict of numbers by
                topic.

        Raises:
            InvalidApp: a worker would refuse to start the program.
        """
        pipelines = self.pipelines()
        for pipeline in pipelines:
            flaws.refuse(pipeline, {})
        return AppSimulation(pipelines, self.task_settings, partitions, self.settings.tasks)

    def state(self, name: str) -> StateView:
        """Returns a view of all workers' committed state, by key: `app.state("third_fault")["press-1"]`.

        Each lookup asks the cluster for new commits. The first lookup copies the state into temporary files. Any thread
        may use the view.

        Args:
            name: the name of a function with `State`, a table's topic, or a pipeline with an `aggregate`. If the
                pipeline has windows, the view returns a list of each key's open windows.
        """
        return StateView(self.pipelines(), name, self._state_reader(self._last_servers, self.settings.key).open_stores)

    def _stop(self, *, on_purpose: bool) -> None:
        for startup in list(self._startups):
            startup.stop(on_purpose=on_purpose)

    def _begin_backfill(self, servers: str | None, *, wait_for_cluster: bool) -> None:
        """Registers a backfill without running a worker. All workers that start afterwards take part in it."""
        startup = self._startup(servers, until_end=False, backfill=True)
        settings = msgspec.structs.replace(self.settings, servers=self._last_servers, backfill=True)
        begin = partial(register_app, self.pipelines(), settings)
        if wait_for_cluster:
            startup.when_cluster_answers(begin)
        else:
            begin()

    def _startup(self, servers: str | None, until_end: bool, backfill: bool) -> Startup:
        if self.settings.state_dir is None:
            _check_local("ZBROKER_STATE_DIR", os.environ.get("ZBROKER_STATE_DIR"))
        self._last_servers = _servers(servers or self.settings.servers or os.environ.get("ZBROKER_SERVERS"))
        settings = msgspec.structs.replace(self.settings, servers=self._last_servers, backfill=backfill)
        task_settings = msgspec.structs.replace(self.task_settings, until_end=until_end)
        startup = Startup(self.name, settings, partial(Worker, self.pipelines(), settings, task_settings))
        self._startups.add(startup)
        return startup


def _name_of(given: Any) -> str:
    """Returns a name for a type or a function that is the same in each process."""
    return given if isinstance(given, str) else getattr(given, "__name__", type(given).__name__)


def _zone(name: str) -> tzinfo:
    try:
        zone = parse_zone(str(name))
    except ValueError as error:
        raise InvalidApp(f"time_zone: {error}") from None
    if zone is None:
        raise InvalidApp("time_zone: workers may run in different zones, so name the zone, such as 'Europe/Berlin'")
    return zone


def _servers(servers: str | Iterable[str] | None) -> str | None:
    return ",".join(map(str, parse_server_argument(servers))) if servers else None


def _check_local(option: str, folder: str | os.PathLike[str] | None) -> None:
    if folder is not None and (problem := remote_path_problem(folder)):
        raise InvalidApp(f"{option}: {problem}")


def _seconds(option: str, duration: Duration, least_ms: int = 1) -> float:
    return milliseconds(option, duration, least=least_ms) / 1000


def _parse(option: str, parse: Callable[[Any], Any], given: Any) -> Any:
    try:
        return parse(given if isinstance(given, str) else str(given))
    except UnitError as error:
        raise InvalidApp(f"{option}: {error}") from None
