"""Closed connections with reference cycles are freed, with as few full collections as possible."""

import gc
from weakref import WeakSet

import pytest

from node.api.admin.connections.calls import LiveConnection
from node.protocols.connection.registry import UNFREED_MIN, ConnectionRegistry


@pytest.fixture(autouse=True)
def _no_automatic_collections():
    gc.disable()
    yield
    gc.enable()


def reconnect(clients, rounds, *, has_cycle=True, is_old=True):
    """Returns the most connections that were in memory, and the number of full collections."""
    registry, in_memory, most = ConnectionRegistry(), WeakSet(), 0
    before = gc.get_stats()[2]["collections"]

    def connect():
        in_memory.add(connection := LiveConnection())
        connection.part = connection if has_cycle else None
        return registry.add(connection)

    for _ in range(rounds):
        numbers = [connect() for _ in range(clients)]
        most = max(most, len(in_memory))
        if is_old:
            gc.collect(1)
        for number in numbers:
            registry.remove(number)
    return most, gc.get_stats()[2]["collections"] - before


@pytest.mark.longer
async def test_reconnecting_clients_do_not_accumulate():
    most, collections = reconnect(100, 40)
    assert most <= UNFREED_MIN + 2 * 100
    assert collections == 3


@pytest.mark.parametrize("options", [{"has_cycle": False}, {"is_old": False}])
async def test_connections_that_are_freed_cheaply_cause_no_full_collection(options):
    most, collections = reconnect(100, 40, **options)
    assert most <= UNFREED_MIN + 2 * 100
    assert collections == 0


async def test_losing_all_clients_once_causes_no_full_collection():
    assert reconnect(5 * UNFREED_MIN, 1) == (5 * UNFREED_MIN, 0)
