"""Remembers the results of a group's recent steps, so that each step takes effect once.

A serving node repeats a step whose answer it has not received. It numbers its steps, and each one
names the lowest number that the node still awaits. Results below that floor are dropped, and a step
that arrives with such a number is ignored.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from node.v1 import pending_pb2 as pb

CALLERS_MAX = 1_000
# In log time. A node gives up a step after seconds, so this only has to outlast a stalled message.
CALLER_KEPT_MS = 3_600_000


@dataclass(slots=True)
class _Caller:
    floor: int = 0
    heard_at_ms: int = 0
    results: dict[int, bytes] = field(default_factory=dict)  # by sequence


class RecentSteps:
    """Orders the callers by their last step."""

    def __init__(self) -> None:
        self._callers: dict[int, _Caller] = {}

    def result_of(self, step: pb.GroupStep) -> pb.StepResult | None:
        """Returns the answer to a repeated or late step, or None for a new one."""
        if (caller := self._callers.get(step.caller)) is None:
            return None
        if step.sequence < caller.floor:
            return pb.StepResult(is_late=True)
        stored = caller.results.get(step.sequence)
        return None if stored is None else pb.StepResult.FromString(stored)

    def add(self, step: pb.GroupStep, result: pb.StepResult, log_time_ms: int) -> None:
        callers = self._callers
        caller = callers[step.caller] = callers.pop(step.caller, _Caller())
        caller.heard_at_ms = log_time_ms
        if (floor := step.floor) > caller.floor:
            caller.floor = floor
            caller.results = {n: data for n, data in caller.results.items() if n >= floor}
        caller.results[step.sequence] = result.SerializeToString()
        while True:
            key, oldest = next(iter(callers.items()))
            if len(callers) <= CALLERS_MAX and log_time_ms - oldest.heard_at_ms < CALLER_KEPT_MS:
                return
            del callers[key]

    def messages(self) -> Iterator[pb.GroupCheckpoint.Caller]:
        for key, one in self._callers.items():
            yield pb.GroupCheckpoint.Caller(
                caller=key,
                floor=one.floor,
                heard_at_ms=one.heard_at_ms,
                sequences=one.results,
                results=one.results.values(),
            )

    def restore(self, messages: Iterable[pb.GroupCheckpoint.Caller]) -> None:
        for one in messages:
            results = dict(zip(one.sequences, one.results, strict=True))
            self._callers[one.caller] = _Caller(one.floor, one.heard_at_ms, results)
