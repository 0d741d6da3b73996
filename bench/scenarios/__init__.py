"""What is measured, one scenario a file: each has `cases(plan)`, and a docstring that says what its figures mean."""

from __future__ import annotations

import importlib
import pkgutil

from bench.harness.session import Case, Plan
from bench.scenarios import fleet

PUBLISHED = (
    ("produce", "100 B, fsync never"),
    ("latency", "1,000/s, one node, fsync never"),
    ("create_topics", "1,000 topics"),
    ("startup", "one node"),
    ("leader_goes", "kill -9"),
    *(("fleet", name) for name in fleet.NAMES),
)
"""The cases whose figures the docs give."""


def published(plan: Plan) -> list[Case]:
    """What `python -m bench` measures where no scenario is named."""
    return [case for scenario, name in PUBLISHED for case in cases(scenario, plan) if case.name == name]


def names() -> list[str]:
    """Every scenario, in the order of the alphabet."""
    return sorted(module.name for module in pkgutil.iter_modules(__path__))


def cases(scenario: str, plan: Plan) -> list[Case]:
    """Its cases; of a quick run those that are marked."""
    module = importlib.import_module(f"bench.scenarios.{scenario}")
    found: list[Case] = module.cases(plan)
    return [case for case in found if case.quick or not plan.quick]
