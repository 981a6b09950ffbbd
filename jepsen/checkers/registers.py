"""Whether what clients saw of a register can be explained by one operation after the other.

The search of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993), in the form that
Lowe calls just-in-time ("Testing for Linearizability", 2017): an operation takes effect no earlier
than an answer needs it. What can be known after each answer is a set of pairs: the value of the
register, and which of the open operations have taken effect. Each register is judged alone.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

STATES_MAX = 200_000  # looked at for one answer

Value = int | str | float | bool | None
State = tuple[Value, int]  # the open operations as bits


@dataclass(slots=True, eq=False)
class RegisterCall:
    """An operation on a register. `answered` -1: nobody knows whether it was done."""

    f: str
    process: int
    invoked: int
    value: Any
    answered: int = -1
    is_refused: bool = False

    @property
    def seen(self) -> Value:
        """The value that it certainly found. Not for a write."""
        value: Value = self.value[0] if self.f == "cas" else self.value
        return value

    @property
    def written(self) -> Value:
        value: Value = self.value[1] if self.f == "cas" else self.value
        return value

    def __str__(self) -> str:
        if self.f == "cas":
            return f"cas from {self.value[0]} to {self.value[1]} by process {self.process}"
        return f"{self.f} of {self.value} by process {self.process}"


class RegisterChecker:
    def __init__(self) -> None:
        self._open: dict[int, RegisterCall] = {}  # by process
        self._calls: dict[Any, list[RegisterCall]] = {}  # by register, in the order of their invoke

    def handlers(self) -> dict[str, Handler]:
        return dict.fromkeys(("read", "write", "cas"), self._see)

    def finish(self, findings: Findings) -> None:
        for register, calls in self._calls.items():
            judge_register(register, calls, findings)

    def _see(self, event: HistoryEvent) -> None:
        process, (register, value) = int(event["process"]), event["value"]
        if event["type"] == "invoke":
            call = RegisterCall(event["f"], process, event["index"], value)
            self._open[process] = call
            self._calls.setdefault(register, []).append(call)
            return
        call = self._open.pop(process)
        if event["type"] == "ok":
            call.value, call.answered = value, event["index"]
        elif event["type"] == "fail":
            call.is_refused = True


def judge_register(register: object, calls: list[RegisterCall], findings: Findings) -> None:
    calls = [c for c in calls if not c.is_refused]
    needed = {c.seen for c in calls if c.f == "cas" or (c.f == "read" and c.answered >= 0)}
    # Whose outcome nobody knows and whose value nobody saw need not have happened.
    calls = [c for c in calls if c.answered >= 0 or (c.f != "read" and c.written in needed)]
    events = sorted(
        [(c.invoked, c) for c in calls] + [(c.answered, c) for c in calls if c.answered >= 0],
        key=lambda event: event[0],
    )
    states: set[State] = {(None, 0)}
    open_calls: dict[int, RegisterCall] = {}  # bit -> call
    for index, call in events:
        if index == call.invoked:
            bit = 1
            while bit in open_calls:
                bit <<= 1
            open_calls[bit] = call
            continue
        bit = next(b for b, c in open_calls.items() if c is call)
        after = _answer(states, bit, open_calls)
        if after is None:
            findings.doubt(f"register {register} has too many concurrent operations to check")
            return
        if not after:
            values = " or ".join(sorted({str(value) for value, _ in states}))
            text = f"register {register}: {call}, but before it there was {values}"
            findings.add("not-linearizable", text, call.invoked, call.answered)
            return
        del open_calls[bit]
        states = _forget_done(after, open_calls)


def _answer(states: set[State], bit: int, open_calls: dict[int, RegisterCall]) -> set[State] | None:
    """The states in which this call has taken effect; its bit is free again. None: too many."""
    after: set[State] = set()
    waiting, known = list(states), set(states)
    while waiting:
        value, done = waiting.pop()
        if done & bit:
            after.add((value, done & ~bit))
            continue
        if len(known) > STATES_MAX:
            return None
        for state in _next_states(value, done, open_calls):
            if state not in known:
                known.add(state)
                waiting.append(state)
    return after


def _next_states(value: Value, done: int, open_calls: dict[int, RegisterCall]) -> list[State]:
    """After one more open call. A read that fits changes nothing, so it never has to wait."""
    left = [(bit, call) for bit, call in open_calls.items() if not done & bit]
    for bit, call in left:
        if call.f == "read" and call.value == value:
            return [(value, done | bit)]
    return [
        (call.written, done | bit)
        for bit, call in left
        if call.f == "write" or (call.f == "cas" and call.seen == value)
    ]


def _forget_done(states: set[State], open_calls: dict[int, RegisterCall]) -> set[State]:
    """Who took effect in every state and will never be answered needs no bit any more."""
    common = -1
    for _, done in states:
        common &= done
    for bit in [b for b, c in open_calls.items() if c.answered < 0 and b & common]:
        del open_calls[bit]
        states = {(value, done & ~bit) for value, done in states}
    return states
