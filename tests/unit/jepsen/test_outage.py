"""The checker of outages rejects each kind of wrong history."""

import pytest

from jepsen.checkers.judge import judge
from jepsen.checkers.outage import CONSUMED, DEAD, PURGED
from tests.unit.history_model import ToldHistory


@pytest.mark.parametrize(
    ("consumed", "dead", "recovery", "outcome"),
    [
        ([9, 10], [10], "ok", "valid"),
        ([9, 9, 10, 20], [10, 20], "ok", "valid"),
        ([10], [10], "ok", "lost"),
        ([9, 10], [], "ok", "dead-lettered-never"),
        ([9, 10], [9, 10], "ok", "unexpected"),
        ([9, 10], [10], "fail", "stuck"),
    ],
)
def test_confirmed_messages_must_arrive_and_the_cluster_recover(consumed, dead, recovery, outcome):
    history = ToldHistory()
    for function, end, value in (
        ("publish", "ok", {"queue": PURGED, "values": [1]}),
        ("publish", "ok", {"queue": CONSUMED, "values": [9, 10]}),
        ("publish", "info", {"queue": CONSUMED, "values": [20]}),
        ("receive", "ok", {"queue": CONSUMED, "values": consumed}),
        ("receive", "ok", {"queue": DEAD, "values": dead}),
        ("goal", recovery, {"goal": "return to health", "free_bytes": [0]}),
    ):
        for kind in ("invoke", end):
            history.tell(0, kind, f"outage-{function}", value)
    findings = judge(history.events, "outage")
    assert (",".join(findings.counts) or findings.verdict) == outcome
