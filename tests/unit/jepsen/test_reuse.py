"""The checker of reused names rejects each kind of wrong history and accepts its neighbours."""

import pytest

from jepsen.checkers.judge import judge
from tests.unit.history_model import ToldHistory


class ReuseScript(ToldHistory):
    generation = 0

    def run(self, function, end="ok", *, name="n", expiry_ms=0, **more):
        value = {"name": name, "generation": self.generation, "expiry_ms": expiry_ms, **more}
        for kind in ("invoke", end):
            self.tell(0, kind, f"reuse-{function}", value)

    def read(self, *values, is_complete=True):
        self.run("read", values=list(values), is_complete=is_complete)

    def recreate(self):
        self.run("delete")
        self.generation += 1
        self.run("create")

    def outcome(self):
        findings = judge(self.events, "reuse")
        return ",".join(sorted(findings.counts)) or findings.verdict


@pytest.fixture
def history():
    """The first generation confirmed 1 and left 2 without an answer. The second has 3."""
    script = ReuseScript()
    script.run("add", value=1)
    script.run("add", "info", value=2)
    script.run("move")
    script.read(1)
    script.run("expire")
    script.recreate()
    script.run("add", value=3)
    return script


@pytest.mark.parametrize(
    ("values", "outcome"),
    [
        ((3,), "valid"),
        ((2, 3), "valid"),
        ((), "lost"),
        ((1, 3), "inherited"),
        ((3, 9), "unexpected"),
    ],
)
def test_a_generation_has_its_own_values_and_perhaps_late_ones(history, values, outcome):
    history.read(*values)
    assert history.outcome() == outcome


def test_a_late_value_belongs_to_the_generation_in_which_it_was_read(history):
    history.read(2, 3)
    history.recreate()
    history.read(2)
    assert history.outcome() == "inherited"


def test_a_value_of_another_name_is_unexpected(history):
    history.run("add", "info", name="other", value=4)
    history.read(3, 4)
    assert history.outcome() == "unexpected"


def test_a_partial_read_shows_no_loss_and_rules_none_out(history):
    history.run("add", value=4)
    history.read(3, is_complete=False)
    assert history.outcome() == "unknown"


@pytest.mark.parametrize(("expiry_ms", "outcome"), [(0, "rejected"), (1_000, "valid")])
def test_only_a_name_that_expires_may_be_missing(history, expiry_ms, outcome):
    history.run("add", "fail", value=4, expiry_ms=expiry_ms)
    history.read(3)
    assert history.outcome() == outcome


@pytest.mark.parametrize("missing", ["reuse-move", "reuse-expire", "reuse-read"])
def test_a_run_that_skips_a_part_of_the_life_cycle_is_no_pass(history, missing):
    history.read(3)
    history.events[:] = [event for event in history.events if event["f"] != missing]
    assert history.outcome() == "unknown"
