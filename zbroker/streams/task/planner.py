"""Decides how each step of a stage behaves in one run of a task. It does no I/O.

How an operator has to behave depends on much more than its own arguments. A window may correct its results only if all
later steps can take a result back. A step whose state began in an old stored format has to keep that format's
behaviour. If each operator worked this out, each would have to know the whole program and all formats.

So `plan_stage` runs once, when a task opens. From the program, the app's settings and the stored progress, it makes a
frozen `StepPlan` for each step: its rule of lateness (`window_rules`), whether its updates replace each other
(`update_rules`), its clock, and its *budgets*. A budget limits the *history* that a step keeps in order to take records
out of order. The operators only read their plans, and never look at a format's number.

`step_graph` has the functions that look at the steps before and behind a step.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from hashlib import blake2b

import msgspec

from zbroker.formats.row_versions import NULL_KEY
from zbroker.streams import step_graph
from zbroker.streams.operators.base import Clock, Rule, StepPlan
from zbroker.streams.operators.history import Budget
from zbroker.streams.task import routes, update_rules, window_rules
from zbroker.streams.task.flaws import flaws_of
from zbroker.streams.task.grace import added_grace
from zbroker.streams.task.progress import HISTORY, Progress, TaskSettings
from zbroker.streams.task.row_headers import step_name
from zbroker.streams.topology import Node, Stage, Step

RESULTS_KEPT = 100_000
"""In a pipeline with `.key()`, the default budget keeps at least so many window results of bounded size.

Version 0.13.0 kept that many, and an upgrade must not make records late that were accepted before.
"""
PAIRS_KEPT = 10_000
"""The steps behind a join keep at least so many of its pairs.

With a tiny budget, they could otherwise forget a pair that the join can still correct.
"""


class StagePlan(msgspec.Struct, frozen=True):
    """The decisions for one run of a task.

    Attributes:
        steps: the plan of each step, in the order of `Stage.steps`.
        routes: the plan of the operator that sends withdrawals after their results (`routes`); None if none is needed.
        rules, window_clocks: for `Progress.window_rules` and `Progress.window_clocks`.
        is_capped: whether the steps' watermark is kept from running ahead of the broker's time.
        has_pace: whether the keys' own records may decide when windows emit (`operators.pace`).
        has_timers: whether any stage of the pipeline has a timer or an alarm.
        counts_updates: whether the state began before format 6, when an aggregate counted each update of a row as a
            separate record. It cannot take those back.
        flaws: why the stage's results may be wrong (`flaws`).
    """

    steps: tuple[StepPlan, ...]
    routes: StepPlan | None
    rules: dict[bytes, Rule]
    window_clocks: tuple[tuple[str, Clock], ...]
    is_capped: bool
    has_pace: bool
    has_timers: bool
    counts_updates: bool
    warnings: tuple[str, ...]
    flaws: tuple[str, ...]


def plan_stage(
    stage: Stage, task: int, settings: TaskSettings, progress: Progress, former: Mapping[bytes, Rule], *,
    keys_kept: int, table_version: str, compacted: Collection[str] = (),
) -> StagePlan:  # fmt: skip
    """Returns a task's plan. `former` has the rules of its last run, and `table_version` is from `edits`.

    Args:
        compacted: the compacted topics among the stage's inputs.
    """
    warnings: list[str] = []
    rules = window_rules.choose(stage, settings, former, warnings.append)
    flaws = list(flaws_of(stage, rules))
    time_rules = {planned.prefix: rules[planned.prefix] for planned in stage.steps if planned.step.is_time_window}
    added = added_grace(stage, progress.fingerprint) or {}
    counts_updates = progress.first_format < 6
    has_one_stage = len(stage.pipeline.stages) == 1
    lags: dict[int, int] = defaultdict(int)

    def budget(*nodes: Node, is_bounded: bool = False) -> Budget:
        entries = RESULTS_KEPT if is_bounded and not has_one_stage and settings.history_bytes >= HISTORY else 0
        return Budget(settings.history_bytes, keys_kept, max(1, step_graph.reach_before(*nodes)), entries)

    def members_budget(*nodes: Node, is_bounded: bool = False) -> Budget:
        own = budget(*nodes, is_bounded=is_bounded)
        if step_graph.has_open_pairs(*nodes) and not step_graph.lateness_of(*nodes):
            return own._replace(entries=max(own.entries, PAIRS_KEPT))
        return own

    steps: list[StepPlan] = []
    for index, planned in reversed(list(enumerate(stage.steps))):
        step = planned.step
        later = [one.step for _, one in step_graph.later_steps(stage, planned.target)]
        follows_window = step_graph.has_windows(*step.inputs)
        is_bounded = step.is_window and step.aggregates.are_bounded
        held_back = added.get(planned.prefix, 0)
        lead = int(follows_window and step.is_join and step.timed)  # the end of a window counts as the ms before it
        replaces_updates = update_rules.replaces_updates(
            stage, planned, counts_updates, flaws.append, keeps_former_last=progress.began_before_0_27
        )
        repeats_rows = replaces_updates and update_rules.repeats_rows(stage, planned)
        plan = StepPlan(
            name=step_name(stage, planned.prefix),
            place=_place(stage, task, planned.prefix),
            follows_window=follows_window,
            gets_results=step_graph.has_named_results(*step.inputs),
            is_shown=step_graph.shows_results(stage, planned.target, planned.side),
            may_cut=step.follows_no_state,
            null_key=NULL_KEY if stage.pipeline.table or any(one.state for one in later) else None,
            decoders=stage.pipeline.decoders(),
            rule=rules.get(planned.prefix),
            timer_clock=_timer_clock(stage, step, settings.clock),
            is_merged=step.is_window and window_rules.is_merged(stage, index),
            grace=step.grace - held_back,
            held_back=held_back,
            delay=step.grace - held_back + step.reach + lead,
            lag=lags[index] + held_back,
            lateness=step_graph.own_lateness(step),
            budget=budget(step, is_bounded=is_bounded),
            members_budget=members_budget(*step.inputs, is_bounded=is_bounded),
            names_results=any(one.keeps_records for one in later),
            replaces_updates=replaces_updates,
            table=table_version if repeats_rows or update_rules.writes_table(stage, planned) else "",
            reads_compacted=step.is_alarm and step_graph.has_only_topics(step.inputs[0], compacted),
            feeds_alarm=step.is_window and any(one.is_alarm for one in later),
            keeps_former_last=progress.began_before_0_27 and step.is_running and step.aggregates.take_updates,
            keeps_former_sets=progress.began_before_0_27,
            refuses_repeats=update_rules.refuses_repeats(step),
            keeps_float_keys=progress.first_format < 2,
            has_early_results=progress.first_format < 3 and planned.feeds_window,
            lacks_expiry_index=progress.first_format < 3,
        )
        lags[planned.target] = max(lags[planned.target], plan.lag + plan.grace + step.reach)
        steps.insert(0, plan)
    last = step_graph.last_steps(stage)
    place = _place(stage, task, routes.PREFIX)
    routes_plan = StepPlan(place=place, lateness=step_graph.lateness_of(*last), members_budget=members_budget(*last))
    return StagePlan(
        steps=tuple(steps),
        routes=routes_plan if _needs_routes(stage) else None,
        rules=time_rules,
        window_clocks=window_rules.clocks(stage, time_rules),
        is_capped=window_rules.closes_by_capped_clock(stage.pipeline, settings),
        has_pace=has_one_stage and any(rule != "shared" for rule in time_rules.values()),
        has_timers=any(step.has_timers or step.is_alarm for step in stage.pipeline.steps),
        counts_updates=counts_updates,
        warnings=tuple(warnings),
        flaws=tuple(flaws),
    )


def _timer_clock(stage: Stage, step: Step, clock: Clock | None) -> Clock | None:
    """Returns the clock of a step's timers, given the app's `clock`."""
    if step.is_alarm:  # no other key may raise an alarm
        return "key"
    # A later stage would find a timer's results late if they had the time of their key.
    if clock == "shared" or not step.has_timers or stage.sends_watermarks or step_graph.has_windows(step):
        return "shared"
    return clock


def _needs_routes(stage: Stage) -> bool:
    """Returns whether results may leave a stage under other keys than their withdrawals have."""
    if stage.repartitions:
        return not stage.combines
    return bool(stage.pipeline.table) and any(planned.step.selects_key for planned in stage.steps)


def _place(stage: Stage, task: int, prefix: bytes) -> bytes:
    """Returns 8 bytes that identify a step in one task. They become part of the names of the step's results."""
    return blake2b(b"%b/%d/%b" % (stage.name.encode(), task, prefix), digest_size=8).digest()
