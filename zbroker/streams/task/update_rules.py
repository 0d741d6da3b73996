"""Decides whether the updates of an aggregate replace each other in later steps, or count as separate records.

An aggregate without a window is a *running total*. It emits an *update* with each record, and so does a window with
`.changes()`. All updates for one key (and window) are versions of one *row*. For example, a machine's total goes from 5
to 7. A later sum over all machines has to replace the 5 by the 7, and not add both.

That works only if the next step with state, called the `taker` here, keeps each row's newest version (`takes_rows`), or
if the updates go to the pipeline's table. State that an older version has begun may lack these rows, and then keeps its
former behaviour.

Since a running total has all its rows in its state, it can also send them again after the program is edited, so that
the edit reaches the later results. The other functions here decide where that happens, and which steps have to ignore
such repeats. All functions look only at the program, and serve `planner`, `edits` and `flaws`.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.base.text import command_line
from zbroker.streams.step_graph import has_replaced_updates, later_steps, next_with_state, origins_of
from zbroker.streams.topology import PlannedStep, Stage, Step, has_running_totals


def writes_table(stage: Stage, planned: PlannedStep) -> bool:
    """Returns whether a step's results are the rows of the pipeline's table."""
    is_aggregate = planned.step.is_running or planned.step.is_window
    return bool(stage.pipeline.table) and is_aggregate and next_with_state(stage, planned.target) is None


def repeats_rows(stage: Stage, planned: PlannedStep) -> bool:
    """Returns whether a step has running totals that it sends to a later aggregate again after an edit."""
    taker = next_with_state(stage, planned.target)
    return planned.step.is_running and taker is not None and taker.is_running and taker.takes_rows


def passes_rows(stage: Stage, planned: PlannedStep) -> bool:
    """Returns whether a step gets updates, of which a later aggregate or the table uses only each row's newest."""
    taker = next_with_state(stage, planned.target)
    return has_replaced_updates(planned.step.inputs[0]) and (taker.takes_rows if taker else bool(stage.pipeline.table))


def refuses_repeats(step: Step) -> bool:
    """Returns whether a step, such as a window, would take a total that is sent again for a new record."""
    return step.keeps_records and not step.is_running and any(map(has_running_totals, step.inputs))


def has_lasting_effect(stage: Stage, index: int) -> bool:
    """Returns whether an aggregate or a table keeps what a step has made of earlier records, even after an edit.

    An edit of such a step reaches only new records. That is not so if the step gets all its rows again from running
    totals, and the later aggregates replace them.
    """
    keepers = [planned.step for _, planned in later_steps(stage, index) if planned.step.keeps_records]
    if not stage.pipeline.table and not any(step.is_running or step.is_window for step in keepers):
        return False
    origins = origins_of(stage.steps[index].step.inputs[0])
    gets_rows_again = all(isinstance(origin, Step) and origin.is_running for origin in origins)
    are_replaced = all(step.is_running and step.takes_rows and not step.aggregates.take_updates for step in keepers)
    return not (gets_rows_again and are_replaced)


def replaces_updates(
    stage: Stage, planned: PlannedStep, counts_updates: bool, warn: Callable[[str], None], *, keeps_former_last: bool
) -> bool:
    """Returns whether each update of a step replaces the previous update, in a later aggregate or in the table."""
    step, taker = planned.step, next_with_state(stage, planned.target)
    if not step.updates or not (step.is_running or step.is_window):
        return False
    if taker is None:
        return bool(stage.pipeline.table)
    if not taker.takes_rows or (step.is_running and taker.is_window):
        return False
    if keeps_former_last and not taker.aggregates.need_rows:  # its state has no rows, so it cannot tell which are left
        return False
    if counts_updates and not taker.aggregates.add_up:  # earlier versions refused a sum of updates
        warn(former_rule(stage))
        return False
    return True


def former_rule(stage: Stage) -> str:
    """Returns the warning for a pipeline with `StagePlan.counts_updates`."""
    reset = command_line("app reset", stage.pipeline.app, pipeline=stage.pipeline.name)
    return (
        "an aggregate gets results that replace each other, and treats each as a separate record, as the version did "
        f"that began its state, so a replay may differ; after `{reset}` it uses only each row's newest value"
    )
