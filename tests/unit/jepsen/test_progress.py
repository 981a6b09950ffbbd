"""The checker of progress, on histories of two nodes whose first has a hanging disk."""

import pytest

from jepsen.checkers.judge import judge

HANG = ("hanging-disk", {"nodes": [1]}, 10, 25)
EVERY_SECOND = range(40)


def verdict_on(first=EVERY_SECOND, second=EVERY_SECOND, faults=(HANG,), extra=()):
    events = list(extra)
    for name, effect, began, ended in faults:
        events += [(began, "nemesis", "invoke", name, None), (began, "nemesis", "ok", name, effect)]
        events += [(ended, "nemesis", kind, "heal", name) for kind in ("invoke", "ok")]
    for node, times in ((1, first), (2, second)):
        value = {"node": node, "request": "consume"}
        events += [(time + 0.5, node, "ok", "probe", value) for time in times]
    history = [
        {"index": index, "time": int(time * 1e9), "process": by, "type": kind, "f": f, "value": of}
        for index, (time, by, kind, f, of) in enumerate(sorted(events, key=lambda one: one[0]))
    ]
    findings = judge(history, "pinned")
    return findings.verdict, dict(findings.counts)


def without(first, end):
    return [time for time in EVERY_SECOND if not first <= time < end]


def test_a_failover_and_a_pause_of_the_faulty_node_are_valid():
    assert verdict_on(first=without(10, 30), second=without(10, 13)) == ("valid", {})


@pytest.mark.parametrize("pause", [(10, 25), (10, 23), (12, 25)])
def test_a_long_pause_on_a_healthy_node_is_found(pause):
    assert verdict_on(second=without(*pause)) == ("invalid", {"held-up": 1})


def test_a_node_must_return_by_itself():
    assert verdict_on(first=range(10)) == ("invalid", {"not-back": 1})
    ended = (20, "nemesis", "info", "node-ended", {"node": 1, "exit_code": 16})
    assert verdict_on(extra=[ended]) == ("invalid", {"not-back": 1})


def test_a_slow_node_must_give_up_its_leaderships():
    kept = ("slow-disk", {"nodes": [1], "has_handed_over": False}, 10, 25)
    assert verdict_on(faults=[kept]) == ("invalid", {"held-up": 1})


@pytest.mark.parametrize(
    "faults", [[HANG, ("kill", [2], 5, 12)], [("slow-disk", {"nodes": [1, 2]}, 10, 25)]]
)
def test_faults_that_may_take_the_majority_prove_nothing(faults):
    assert verdict_on(second=without(10, 25), faults=faults) == ("unknown", {})
