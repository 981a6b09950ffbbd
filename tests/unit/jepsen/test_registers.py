"""The checker of registers, against a search through all orders."""

from __future__ import annotations

from itertools import permutations
from random import Random

import pytest

from jepsen.checkers.judge import judge
from jepsen.checkers.registers import RegisterCall
from tests.unit.history_model import ToldHistory


def verdict(history: ToldHistory) -> str:
    return judge(history.events, "registers").verdict


def test_reads_see_the_last_write() -> None:
    history = ToldHistory()
    history.do(1, "read", ["a", None])
    history.do(1, "write", ["a", 1])
    history.do(2, "cas", ["a", [1, 2]])
    history.do(1, "read", ["a", None], ["a", 2])
    assert verdict(history) == "valid"
    history.do(3, "read", ["a", None], ["a", 1])
    assert verdict(history) == "invalid"


def test_a_write_in_doubt_may_take_effect_late_and_once() -> None:
    history = ToldHistory()
    history.do(1, "write", ["a", 1])
    history.tell(2, "invoke", "write", ["a", 2])
    history.tell(2, "info", "write", ["a", 2])
    for value in (1, 1, 2, 2):
        history.do(3, "read", ["a", None], ["a", value])
    assert verdict(history) == "valid"
    history.do(3, "read", ["a", None], ["a", 1])
    assert verdict(history) == "invalid"


def test_what_failed_has_no_effect() -> None:
    history = ToldHistory()
    history.tell(1, "invoke", "write", ["a", 1])
    history.tell(1, "fail", "write", ["a", 1])
    history.do(2, "read", ["a", None], ["a", 1])
    assert verdict(history) == "invalid"


def random_history(random: Random) -> ToldHistory:
    """Three processes, a few values, answers at random: about half of them are possible."""
    history, under_way, value = ToldHistory(), {}, None
    for _ in range(12):
        process = random.randrange(3)
        if process not in under_way:
            f = random.choice(("read", "write", "cas"))
            asked = {
                "read": None,
                "write": random.randrange(3),
                "cas": [random.randrange(3), random.randrange(3)],
            }[f]
            history.tell(process, "invoke", f, ["a", asked])
            under_way[process] = f, asked
            continue
        f, asked = under_way.pop(process)
        if f == "read":
            asked = value if random.random() < 0.8 else random.randrange(3)
        elif f == "write":
            value = asked
        elif asked[0] == value:
            value = asked[1]
        else:
            history.tell(process, "fail", f, ["a", asked])
            continue
        history.tell(process, "ok", f, ["a", asked])
    return history


def explains(order: tuple[RegisterCall, ...]) -> bool:
    value = None
    for place, call in enumerate(order):
        if any(0 <= later.answered < call.invoked for later in order[place:]):
            return False
        if call.f != "write" and call.seen != value:
            return False
        if call.f != "read":
            value = call.written
    return True


@pytest.mark.longer
def test_it_agrees_with_a_search_through_all_orders() -> None:
    seen = set()
    for seed in range(400):
        history = random_history(Random(seed))
        calls: dict[int, RegisterCall] = {}
        done = []
        for event in history.events:
            process, value = int(event["process"]), event["value"][1]
            if event["type"] == "invoke":
                calls[process] = RegisterCall(event["f"], process, event["index"], value)
            else:
                call = calls.pop(process)
                if event["type"] == "ok":
                    call.value, call.answered = value, event["index"]
                    done.append(call)
        # What is still under way may have happened or not.
        in_doubt = [call for call in calls.values() if call.f != "read"]
        possible = any(
            explains(order)
            for some in range(1 << len(in_doubt))
            for order in permutations(
                [*done, *(call for bit, call in enumerate(in_doubt) if some >> bit & 1)]
            )
        )
        expected = "valid" if possible else "invalid"
        if not done:
            continue
        seen.add(expected)
        # A second register ensures that the history tests something, and so is never unknown.
        history.do(3, "write", ["b", 1])
        history.do(3, "read", ["b", None], ["b", 1])
        assert verdict(history) == expected, seed
    assert seen == {"valid", "invalid"}
