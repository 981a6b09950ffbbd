"""Tests the history that dead-letter exchanges keep on a record."""

from node.base.records.deaths import DEATHS_HEADER, DEATHS_MAX, add_death, cycle_queues, deaths_of
from quorumq.v1.queues_pb2 import DEATH_REASON_EXPIRED, DEATH_REASON_REJECTED, Death
from quorumq.v1.records_pb2 import Header, Record


def die(record, queue, reason=DEATH_REASON_EXPIRED, at_ms=1):
    return add_death(record, Death(queue=queue, reason=reason, first_at_ms=at_ms))


def test_a_repeated_death_is_counted_and_moves_to_the_front():
    record = Record(ttl_ms=70, headers=[Header(name="own")])
    die(record, "wait")
    die(record, "work", DEATH_REASON_REJECTED)
    history = die(record, "wait", at_ms=2)
    assert history == deaths_of(record)
    assert [(one.queue, one.count) for one in history.deaths] == [("wait", 2), ("work", 1)]
    assert (history.deaths[0].first_at_ms, history.deaths[0].original_ttl_ms) == (1, 70)
    assert history.first.queue == "wait"
    assert not record.HasField("ttl_ms")
    assert [header.name for header in record.headers] == ["own", DEATHS_HEADER]


def test_a_rejection_ends_a_cycle():
    record = Record()
    die(record, "a")
    assert cycle_queues(die(record, "b")) == {"a", "b"}
    assert cycle_queues(die(record, "c", DEATH_REASON_REJECTED)) == set()
    assert cycle_queues(die(record, "a")) == {"a"}


def test_the_history_is_bounded_and_replaces_a_malformed_header():
    record = Record(headers=[Header(name=DEATHS_HEADER, value=b"\xff")])
    assert deaths_of(record) is None
    for number in range(DEATHS_MAX + 5):
        history = die(record, str(number))
    assert (len(history.deaths), history.first.queue, len(record.headers)) == (DEATHS_MAX, "0", 1)
