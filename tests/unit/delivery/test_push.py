"""Checks the parts of pushed consumers that need no cluster."""

from node.delivery.push.actions import Action, ActionKind
from node.delivery.push.holdings import PartitionHoldings
from node.delivery.queue.scheduling.lease_ahead import AHEAD_RECORDS_MAX, LeaseAhead
from node.delivery.queue.session.settlement_plan import SETTLEMENTS_MAX
from node.v1 import wire_pb2 as wire
from quorumq.v1.records_pb2 import Record, RecordBatch, RecordList


def ahead_after(acks_per_tick, records_max=10_000):
    ahead, levels = LeaseAhead(), []
    for acks in acks_per_tick:
        ahead.acks += acks
        ahead.tick(records_max)
        levels.append(ahead.records)
    return levels


def test_only_a_sustained_rate_leases_ahead():
    assert ahead_after([500, 0, 500, 0]) == [0, 0, 0, 0]
    assert ahead_after([3, 3, 3]) == [0, 0, 0]
    assert ahead_after([10, 10, 100, 100, 5, 0]) == [0, 8, 16, 64, 4, 0]
    assert ahead_after([9_000, 9_000]) == [0, AHEAD_RECORDS_MAX]
    assert ahead_after([9_000, 9_000], records_max=20) == [0, 16]
    assert ahead_after([9_000, 9_000], records_max=3) == [0, 2]
    assert ahead_after([9_000, 9_000], records_max=1) == [0, 0]


def test_settlements_merge_into_ranges_by_lease_and_action():
    holdings, ack = PartitionHoldings(2), Action(ActionKind.ACKNOWLEDGE)
    give_back = Action(ActionKind.RETURN)
    holdings.unsent += [
        (7, ack, 12),
        (8, ack, 20),
        (7, ack, 10),
        (7, give_back, 13),
    ]
    holdings.unsent += [(7, ack, 11), (7, ack, 14), (7, Action(ActionKind.REJECT), 15)]
    request = holdings.next_request("jobs")
    assert request.settled == [7, 10, 3, 7, 14, 1, 8, 20, 1]
    assert (request.returned, request.undelivered) == ([7, 13, 1, 0, 0], [0])
    assert [(one.first, one.count, one.reason) for one in request.given_up] == [(15, 1, "rejected")]


def test_a_request_takes_no_more_settlements_than_a_leader_accepts():
    holdings = PartitionHoldings(0)
    holdings.unsent += [(n, Action(ActionKind.RETURN), n) for n in range(SETTLEMENTS_MAX + 1)]
    assert len(holdings.next_request("jobs").undelivered) == SETTLEMENTS_MAX
    holdings.confirm()
    assert (holdings.confirmed, len(holdings.unsent)) == (SETTLEMENTS_MAX, 1)


def test_only_the_leased_records_of_a_batch_with_gaps_are_delivered():
    records = RecordList(records=[Record(value=b"%d" % delta) for delta in (0, 2, 3, 7)])
    batch = RecordBatch(record_count=4, records=records, offset_deltas=[0, 2, 3, 7])
    ranges = [{"first": 102, "last": 103, "delivery_count": 2}, {"first": 107, "last": 107}]
    delivery = wire.Delivery(base_offset=100, batch=batch.SerializeToString(), ranges=ranges)
    messages, _ = PartitionHoldings(0).messages(delivery)
    assert [(one.record.value, one.delivery_count, one.receipt.offset) for one in messages] == [
        (b"2", 2, 102),
        (b"3", 2, 103),
        (b"7", 0, 107),
    ]
