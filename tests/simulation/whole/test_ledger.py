"""Shows that the checks of the ledger can fail, with histories that differ in one respect."""

from types import SimpleNamespace

import pytest

from quorumq.v1.queues_pb2 import MessageAccount
from tests.simulation.loop import run_simulation
from tests.simulation.whole import delivery_rules, transaction_rules
from tests.simulation.whole.accounting import Accounting, FinalState
from tests.simulation.whole.features.kafka import broken_log_rule
from tests.simulation.whole.layout import QueuePlan, RoutePlan
from tests.simulation.whole.ledger import (
    LONG_DELAY_MS,
    NEVER,
    Handling,
    Period,
    SentMessage,
    SentTransaction,
    WholeLedger,
)


class _History:
    """Writes a ledger about the queue `work`. It is judged at time 0, so its times are negative."""

    def __init__(self, **settings):
        self.work = QueuePlan("work", "declared", **settings)
        queues = self.work.reachable()
        self.ledger = WholeLedger(SimpleNamespace(queues=queues))
        totals = {queue: {"expired": 0, "exhausted": 0} for queue in queues}
        self.state = FinalState(set(), totals, None)

    def send(self, at, **options):
        value, route = b"m%d" % len(self.ledger.messages), RoutePlan([self.work], "work")
        message = SentMessage(value, route, "test", b"a", at, confirmed_at=at + 0.1, **options)
        message.batch.append(message)
        self.ledger.messages[value] = message
        if message.delay_ms == LONG_DELAY_MS:
            self.state.waiting.add((message, self.work))
        return message

    def deliver(self, message, at, action="ack", *, queue=None, consumer="one"):
        queue, group = queue or self.work, len(self.ledger.all_handlings())
        one = Handling(message, queue, consumer, group, at, at, NEVER, action, at + 1, at + 1.1)
        self.ledger.handlings[message, queue].append(one)
        return one

    def transact(self, at, outputs, inputs=()):
        """Enters a transaction whose commit is sent at this time and is not answered."""
        transaction = SentTransaction("test", at - 1, commit_sent_at=at, inputs=list(inputs))
        transaction.send([self.send(at - 1) for _ in range(outputs)])
        for one in (*transaction.outputs, *inputs):
            one.transaction, one.confirmed_at = transaction, NEVER
        self.ledger.transactions.append(transaction)
        return transaction

    def broken_rules(self):
        async def judge(_random):
            accounting = Accounting(self.ledger, self.state, has_faults=False)
            accounting.check()
            return [
                *accounting.violations,
                *delivery_rules.violations(self.ledger),
                *transaction_rules.violations(self.ledger),
            ]

        return sorted(dict(run_simulation(judge, seed=0)))


def test_a_counted_dead_letter_must_have_been_received():
    dead = QueuePlan("dead", "declared", "dead")
    history = _History(targets=[dead])
    history.state.accounts = {history.work: MessageAccount(dead_lettered=1), dead: MessageAccount()}
    assert history.broken_rules() == ["dead letters miscounted"]
    history.state.accounts[dead].received = 1
    assert history.broken_rules() == []


def test_a_record_that_is_nowhere_is_lost():
    history = _History()
    message = history.send(-9)
    assert history.broken_rules() == ["lost record"]
    history.deliver(message, -8)
    assert history.broken_rules() == []
    history.deliver(message, -5)
    assert history.broken_rules() == ["settled record returned"]


def test_a_drop_must_be_counted():
    history = _History(ttl_ms=1_000)
    history.send(-9)
    assert history.broken_rules() == ["uncounted drop"]
    history.state.totals[history.work]["expired"] = 1
    assert history.broken_rules() == []


@pytest.mark.parametrize(("forwards", "rules"), [(True, ["uncounted drop"]), (False, [])])
def test_a_target_counts_only_the_drops_of_what_has_reached_it(forwards, rules):
    dead = QueuePlan("dead", "declared", "dead", ttl_ms=1_000)
    history = _History(ttl_ms=1_000, targets=[dead], dead_letters_expired=forwards)
    history.send(-9)
    history.state.totals[history.work]["expired"] = 1
    assert history.broken_rules() == rules


def test_only_ready_records_justify_an_eviction():
    history = _History(length_max=1)
    history.send(-9, delay_ms=LONG_DELAY_MS)
    history.send(-8)
    assert history.broken_rules() == ["lost below the length limit"]
    history.deliver(history.send(-7), -6)
    assert history.broken_rules() == []


def test_a_redriven_record_fills_the_queue_that_evicted_it():
    dead = QueuePlan("dead", "declared", "dead")
    history = _History(length_max=1, targets=[dead])
    first, second = history.send(-9), history.send(-8)
    history.deliver(first, -7, "release", queue=dead)
    history.deliver(second, -4, queue=dead)
    history.deliver(first, -2)
    assert "dead-lettered below the length limit" in history.broken_rules()
    history.ledger.redrives.append(Period(dead, -5))
    assert history.broken_rules() == []


def test_a_redrive_returns_a_record_only_to_its_own_source():
    dead = QueuePlan("dead", "declared", "dead")
    history = _History(targets=[dead])
    other = QueuePlan("other", "declared", targets=[dead], length_max=1, overflow="reject-publish")
    history.ledger.layout.queues.append(other)
    history.ledger.redrives.append(Period(dead, -5))
    history.deliver(history.send(-9), -8, "reject")
    history.send(-9).route = RoutePlan([other], "other")
    history.state.waiting.add((history.ledger.messages[b"m1"], other))
    assert history.broken_rules() == ["lost dead letter"]


@pytest.mark.parametrize(
    ("was_full", "first_confirmed_at", "rules"),
    [
        (True, NEVER, []),
        (True, -7.9, ["dead-lettered below the length limit"]),
        (False, NEVER, ["dead-lettered below the length limit"]),
    ],
)
def test_only_a_refused_attempt_of_a_repeat_is_dead_lettered(was_full, first_confirmed_at, rules):
    dead = QueuePlan("dead", "declared", "dead")
    history = _History(length_max=1, overflow="reject-publish-dlx", targets=[dead])
    history.deliver(history.send(-9), -7 if was_full else -8.5)
    message = history.send(-8, dedup_id="id")
    message.confirmed_at = first_confirmed_at
    message.repeat()
    message.confirmed_at = min(first_confirmed_at, -6)
    history.deliver(message, -5)
    history.deliver(message, -4, queue=dead)
    assert history.broken_rules() == rules


def test_a_backup_must_keep_a_dead_letter_that_moves_meanwhile():
    dead = QueuePlan("dead", "declared", "dead")
    history = _History(targets=[dead])
    message = history.send(-9)
    history.deliver(message, -7, "reject")
    history.deliver(message, -4, queue=dead)
    assert history.broken_rules() == []
    history.ledger = history.ledger.restored(-8, -5)
    assert history.broken_rules() == ["lost dead letter"]
    history.deliver(message, -2, queue=dead)
    assert history.broken_rules() == []


@pytest.mark.parametrize(
    ("settings", "second_at", "rules"),
    [
        ({}, -7, []),
        ({"is_ordered": True}, -3, []),
        ({"is_ordered": True}, -7, ["key order"]),
        ({"is_ordered": True}, -4.5, ["key order"]),
        ({"is_single_active": True}, -4.5, ["single active consumer"]),
    ],
)
def test_a_second_consumer_must_wait_if_the_queue_says_so(settings, second_at, rules):
    history = _History(**settings)
    first, second = history.send(-9), history.send(-8)
    history.deliver(first, -5)
    history.deliver(second, second_at, consumer="other")
    assert history.broken_rules() == rules


@pytest.mark.parametrize(("owner", "rules"), [("one", []), ("other", ["exclusive consumer"])])
def test_only_the_exclusive_consumer_receives(owner, rules):
    history = _History()
    history.ledger.exclusive_uses.append(Period(history.work, -9, -1, owner))
    history.deliver(history.send(-8), -7)
    assert history.broken_rules() == rules


def test_a_transaction_is_delivered_whole_and_only_after_its_commit():
    history = _History()
    transaction = history.transact(-8, 2)
    assert history.broken_rules() == []
    transaction.committed_at = -7
    assert history.broken_rules() == ["lost transaction"]
    transaction.committed_at = NEVER
    history.deliver(transaction.outputs[0], -6)
    assert history.broken_rules() == ["torn transaction"]
    history.deliver(transaction.outputs[1], -4)
    assert history.broken_rules() == []
    transaction.commit_sent_at = -5
    assert history.broken_rules() == ["read before the commit"]
    transaction.commit_sent_at, transaction.aborted_at = -8, -7
    assert history.broken_rules() == ["aborted read"]


def test_an_input_is_acknowledged_together_with_its_output_and_once():
    history = _History()
    order = history.send(-20)
    transaction = history.transact(-17, 1, [history.deliver(order, -19)])
    assert history.broken_rules() == ["torn transaction"]
    history.deliver(transaction.outputs[0], -10)
    assert history.broken_rules() == []
    repeat = history.transact(-13, 1, [history.deliver(order, -15)])
    assert history.broken_rules() == []
    history.deliver(repeat.outputs[0], -8)
    assert history.broken_rules() == ["record processed twice"]


def _grown_log(**repeat):
    """Returns a compacted queue that has grown at -20, and a message from before that."""
    history = _History(is_compacted=True, partitions=2, has_grown=True, growth_began_at=-20)
    return history, history.send(-30, dedup_id="id", **repeat)


@pytest.mark.parametrize(
    ("repeat", "partition", "missing_at", "rule"),
    [
        ({"attempts": 2, "repeat_confirmed_at": -5}, 1, -10, ""),
        ({"attempts": 2}, 1, -10, ""),
        ({}, 1, -10, "lost from the log"),
        ({"attempts": 2, "repeat_confirmed_at": -15}, 1, -10, "lost from the log"),
        ({"attempts": 2, "repeat_confirmed_at": -5}, 0, -10, "lost from the log"),
        ({"attempts": 2, "repeat_confirmed_at": -5}, 1, -25, "lost from the log"),
    ],
)
def test_only_a_later_repeat_in_the_added_partition_replaces_a_newer_record(
    repeat, partition, missing_at, rule
):
    history, first = _grown_log(**repeat)
    assert broken_log_rule(history.send(missing_at), history.work, [(first, partition)]) == rule


@pytest.mark.parametrize(
    ("repeat", "partitions", "rule"),
    [
        ({"attempts": 2, "repeat_confirmed_at": -5}, (0, 1), ""),
        ({"attempts": 2, "repeat_confirmed_at": -5}, (0, 0), "stored twice"),
        ({"attempts": 2, "repeat_confirmed_at": -5}, (1, 1), "stored twice"),
        ({"attempts": 2, "repeat_confirmed_at": -25}, (0, 1), "stored twice"),
        ({}, (0, 1), "stored twice"),
    ],
)
def test_only_a_repeat_in_the_added_partition_is_stored_again(repeat, partitions, rule):
    history, message = _grown_log(**repeat)
    assert broken_log_rule(message, history.work, [(message, one) for one in partitions]) == rule
