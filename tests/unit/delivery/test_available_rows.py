"""Checks that the lanes of a queue give back their memory."""

from types import SimpleNamespace

from node.delivery.queue.targeting.available import AvailableRows, Lane


def test_an_unused_lane_forgets_a_purged_backlog():
    available = AvailableRows(lambda row_id, _row, gained: lane.add(row_id, gained))
    lane = Lane(available)

    def put(row_id):
        row = SimpleNamespace(base_offset=row_id, history=SimpleNamespace(priority=0))
        available.put(row_id, row, 1)

    for row_id in range(3_000):
        put(row_id)
    for row_id in range(3_000):
        available.remove(row_id)
    assert not lane.bits
    assert not lane.has_many_rows
    put(3_000)
    assert lane.head() == (0, 3_000, 3_000)
