"""The checker of the `mirror` workloads excuses only what a forced promotion may give up."""

import pytest

from jepsen.checkers.judge import judge
from jepsen.checkers.mirror import PRIMARY, SITES, STANDBY
from tests.unit.jepsen.test_bank import Bank


class TwoSites(Bank):
    """Builds a history in which an event's time is its index."""

    site = PRIMARY

    def operate(self, function, value, outcome="ok"):
        super().operate(function, value, outcome)
        for event in self.events[-2:]:
            event.update(time=event["index"], site=self.site)

    def transfer(self, outcome="ok", *, is_stored=True):
        """Returns the debit."""
        debit, order = self.order(outcome, is_stored=is_stored)
        self.forward(self.forward(order, is_stored=is_stored), is_stored=is_stored)
        return debit

    def promote(self, site, *, force=False, complete_until=None):
        value = {"site": site, "force": force, "complete_until": complete_until}
        self.operate("mirror-promote", value)
        self.site = site

    def fail_over(self):
        """Forces a promotion that is complete until now. The primary's clients continue."""
        self.promote(STANDBY, force=True, complete_until=len(self.events))
        self.transfer()
        self.site = PRIMARY

    def switch_over(self):
        self.promote(STANDBY)
        self.transfer()

    def fail_back(self, *, standby_lacks=0):
        self.promote(PRIMARY)
        records = [[topic, 0, offset, value] for offset, (topic, value) in enumerate(self.stored)]
        for site, first in zip(SITES, (0, standby_lacks), strict=True):
            self.operate("mirror-read", {"site": site, "records": records[first:]})

    def outcome(self):
        if not any(event["f"] == "mirror-read" for event in self.events):
            self.fail_back()
        self.findings()
        findings = judge(self.events, "mirror")
        return ",".join(sorted(findings.counts)) or findings.verdict


@pytest.fixture
def history():
    return TwoSites()


def test_a_transfer_may_begin_at_one_site_and_end_at_the_other(history):
    _, order = history.order()
    history.switch_over()
    history.forward(history.forward(order))
    assert history.outcome() == "valid"


def test_a_planned_promotion_must_lose_nothing(history):
    history.order(is_stored=False)
    history.switch_over()
    assert history.outcome() == "lost"


def test_a_source_that_has_handed_over_must_commit_nothing(history):
    history.switch_over()
    history.site = PRIMARY
    history.order(is_stored=False)
    assert history.outcome() == "lost"


@pytest.mark.parametrize("promote", [TwoSites.switch_over, TwoSites.fail_over])
def test_a_settled_record_must_not_be_processed_at_the_new_site(history, promote):
    promote(history)
    history.site = STANDBY
    history.forward(history.forward(history.first_order))
    assert history.outcome() == "processed-twice,unbalanced"


@pytest.mark.parametrize("outcome", ["ok", "info"])
def test_a_forced_promotion_may_give_up_later_transactions_that_clients_saw(history, outcome):
    _, waiting = history.order()
    history.fail_over()
    history.operate("audit", [history.transfer(outcome, is_stored=False)[1]])
    history.forward(history.forward(waiting, is_stored=False), "fail", is_stored=False)
    history.site = STANDBY
    history.forward(history.forward(waiting))
    assert history.outcome() == "valid"


def test_a_forced_promotion_must_keep_what_precedes_its_reported_time(history):
    history.order(is_stored=False)
    history.fail_over()
    assert history.outcome() == "lost"


def test_a_forced_promotion_must_not_tear_a_transaction(history):
    history.fail_over()
    history.stored.remove(history.order()[1])
    assert history.outcome() == "torn,unbalanced"


def test_a_surviving_transaction_must_not_depend_on_one_that_was_given_up(history):
    history.fail_over()
    history.forward(history.forward(history.order(is_stored=False)[1]))
    assert history.outcome() == "unbalanced,unexpected"


def test_a_forced_promotion_excuses_no_aborted_read(history):
    history.fail_over()
    history.operate("audit", [history.order("fail", is_stored=False)[0][1]])
    assert history.outcome() == "aborted-read"


@pytest.mark.parametrize("site", SITES)
def test_a_forced_promotion_excuses_no_loss_at_the_active_site(history, site):
    history.fail_over()
    if site == PRIMARY:
        history.fail_back()
    history.site = site
    history.order(is_stored=False)
    assert history.outcome() == "lost"


def test_the_sites_must_be_equal_after_the_failback(history):
    history.switch_over()
    history.fail_back(standby_lacks=1)
    assert history.outcome() == "diverged"


def test_a_run_without_traffic_at_the_new_site_is_no_pass(history):
    history.promote(STANDBY)
    assert history.outcome() == "unknown"


def test_a_forced_promotion_without_a_time_is_no_pass(history):
    history.promote(STANDBY, force=True)
    history.transfer()
    assert history.outcome() == "unknown"


@pytest.mark.parametrize("missing", ["mirror-promote", "mirror-read"])
def test_a_run_that_skips_a_step_is_no_pass(history, missing):
    history.switch_over()
    assert history.outcome() == "valid"
    events = [event for event in history.events if event["f"] != missing]
    assert judge(events, "mirror").verdict == "unknown"
