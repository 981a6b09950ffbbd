"""Reduces a failing deployment to the steps and settings that its failure needs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

from tests.deployments.model import Step

Fails = Callable[[list[Step]], bool]


def shrink(steps: Iterable[Step], fails: Fails) -> list[Step]:
    """Returns steps that still fail, but not with one step or setting less."""
    current = list(steps)
    while True:
        smaller = _with_simpler_steps(_with_fewer_steps(current, fails), fails)
        if smaller == current:
            return current
        current = smaller


def _with_fewer_steps(steps: list[Step], fails: Fails) -> list[Step]:
    size = max(len(steps) // 2, 1)
    while size:
        for start in reversed(range(0, len(steps), size)):
            candidate = steps[:start] + steps[start + size :]
            if fails(candidate):
                steps = candidate
        size //= 2
    return steps


def _with_simpler_steps(steps: list[Step], fails: Fails) -> list[Step]:
    index = 0
    while index < len(steps):
        for simpler in _simplifications(steps[index]):
            candidate = [*steps[:index], simpler, *steps[index + 1 :]]
            if fails(candidate):
                steps = candidate
                break
        else:
            index += 1
    return steps


def _simplifications(step: Step) -> Iterator[Step]:
    defaults = step.defaults()
    for name, value in vars(step).items():
        if isinstance(value, dict):
            # A queue's type is also a field of its declaration, and the two must agree.
            for key in sorted(value.keys() - {"x-queue-type"}):
                yield replace(step, **{name: {k: v for k, v in value.items() if k != key}})
        elif isinstance(value, tuple) and len(value) > 1:
            for index in range(len(value)):
                yield replace(step, **{name: value[:index] + value[index + 1 :]})
        elif value != defaults.get(name, value) and name != "priority":  # Priorities stay distinct.
            yield replace(step, **{name: defaults[name]})
