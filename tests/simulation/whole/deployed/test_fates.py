"""Shows that the checks of a deployment can fail, with histories that differ in one respect."""

from dataclasses import replace

import pytest

from quorumq.v1.admin_pb2 import RECORD_STATE_DEAD_LETTERING, RECORD_STATE_WAITING
from tests.simulation.whole.deployed.configuration import Configuration, QueueSettings
from tests.simulation.whole.deployed.fates import Fates
from tests.simulation.whole.deployed.history import History, Message, Span, Survey

PLAIN = QueueSettings()
FULL = QueueSettings(capacity=0, refuses=True)
FORWARDING = QueueSettings(dead_letter_exchange="", dead_letter_key="dead")
DROPPING = replace(FORWARDING, drops_dead_letters=True)


def rejected(**queues):
    """Returns a History in which `work` has received a message at time 1, which was rejected."""
    history = History()
    history.reconfigure(Span(0, 0), Configuration(queues))
    history.messages["m"] = Message("m", "amqp", "", "work", Span(1, 1), rejected_in={"work"})
    return history


def survey(history, queue, *, at, copies, state=RECORD_STATE_WAITING):
    message = history.messages["m"]
    history.surveys[queue].append(Survey(Span(at, at), [(message, state)] * copies))
    if copies:
        message.seen_in.add(queue)


def broken_rules(history):
    return sorted(dict(Fates(history).violations()))


@pytest.mark.parametrize(
    ("copies", "rules"), [(0, ["lost dead letter"]), (1, []), (2, ["repeated copy"])]
)
def test_a_dead_letter_arrives_once(copies, rules):
    history = rejected(work=FORWARDING, dead=PLAIN)
    survey(history, "dead", at=2, copies=copies)
    assert broken_rules(history) == rules
    assert Fates(history).dead_letter_bounds("work") == ((1, 1) if copies else (0, 0))


def test_a_queue_without_a_target_discards_only_on_request():
    history = rejected(work=PLAIN)
    assert broken_rules(history) == ["lost dead letter"]
    history.messages["m"].discarded_in.add("work")
    assert broken_rules(history) == []


def test_a_message_needs_a_cause_to_move():
    history = rejected(work=FORWARDING, dead=PLAIN)
    history.messages["m"].rejected_in.clear()
    survey(history, "dead", at=2, copies=1)
    assert broken_rules(history) == ["lost message", "misrouted message"]


@pytest.mark.parametrize("target", [{}, {"dead": FULL}])
def test_the_strategy_decides_between_dropping_and_waiting(target):
    dropping = rejected(work=DROPPING, **target)
    waiting = rejected(work=FORWARDING, **target)
    assert (broken_rules(dropping), broken_rules(waiting)) == ([], ["lost dead letter"])
    for history in (dropping, waiting):
        survey(history, "work", at=2, copies=1, state=RECORD_STATE_DEAD_LETTERING)
    assert (broken_rules(dropping), broken_rules(waiting)) == (["stuck dead letter"], [])


@pytest.mark.parametrize(("copies", "rules"), [(0, ["lost dead letter"]), (1, [])])
def test_a_change_explains_only_what_was_still_there(copies, rules):
    history = rejected(work=FORWARDING, dead=PLAIN)
    history.messages["m"].discarded_in.add("work")
    survey(history, "work", at=2, copies=copies)
    history.reconfigure(Span(3, 3), Configuration({"work": PLAIN}))
    survey(history, "work", at=4, copies=0)
    assert broken_rules(history) == rules


def test_a_queue_without_a_majority_takes_no_dead_letter_with_it():
    history = rejected(work=FORWARDING, dead=PLAIN)
    history.clearings["dead"].append(Span(2, 2))
    assert broken_rules(history) == []
    history.outages["dead"].append(Span(0, 3))
    assert broken_rules(history) == ["lost dead letter"]
