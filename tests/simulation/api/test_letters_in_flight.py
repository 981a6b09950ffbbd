"""Tests dead letters whose destination is deleted while their append is under way."""

import asyncio

import pytest

from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters import storing
from quorumq.v1 import routing_pb2 as routing
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.letters import (
    AT_LEAST_ONCE,
    bind,
    create,
    delete,
    outcomes,
    reject_new,
    restart,
)

pytestmark = pytest.mark.longer


class Appends:
    """Holds back the answers to dead letters, as a partition without a majority does."""

    def __init__(self, monkeypatch):
        self.begun = asyncio.Event()
        self.released = asyncio.Event()
        self.is_available = True
        real_store = storing.LetterStore.store

        async def store(*arguments):
            if not self.is_available:
                raise RequestRefused("NO_LEADER", "the partition has no majority")
            response = await real_store(*arguments)
            self.begun.set()
            await self.released.wait()
            if not self.is_available:
                raise RequestRefused("NO_LEADER", "the partition has no majority")
            return response

        monkeypatch.setattr(storing.LetterStore, "store", store)


async def in_flight(cluster, monkeypatch, *, keeps_topic=True, **settings):
    """Returns a source whose two letters are on their way to the queue "dead"."""
    api = api_of(cluster).routing
    fanout = {"type": "EXCHANGE_TYPE_FANOUT"}
    await api.declare_exchange(routing.DeclareExchangeRequest(name="spare", config=fanout), ANYONE)
    request = routing.DeclareExchangeRequest(
        name="failed", config=fanout | {"alternate_exchange": "spare"}
    )
    await api.declare_exchange(request, ANYONE)
    if keeps_topic:
        await create(cluster, "dead", "audit")
    await declared(cluster, "dead")
    await bind(cluster, "failed", "dead")
    source = await declared(cluster, dead_letter_exchange="failed", **settings)
    appends = Appends(monkeypatch)
    await reject_new(source, *numbers(2))
    await appends.begun.wait()
    return source, appends


@pytest.mark.parametrize("keeps_topic", [False, True])
@with_api(nodes=1)
async def test_they_take_the_route_that_replaces_the_queue(cluster, *, monkeypatch, keeps_topic):
    source, appends = await in_flight(cluster, monkeypatch, keeps_topic=keeps_topic)
    other = await declared(cluster, "other")
    await bind(cluster, "spare", "other")
    await delete(Declared(cluster, "dead"))
    appends.released.set()
    assert await outcomes(source) == dict(kept=2)
    assert await other.values() == numbers(2)


@pytest.mark.parametrize("settings", [{}, AT_LEAST_ONCE])
@with_api(nodes=1)
async def test_a_redeclared_queue_gets_them_after_their_leader_has_died(
    cluster, *, monkeypatch, settings
):
    source, appends = await in_flight(cluster, monkeypatch, **settings)
    await delete(Declared(cluster, "dead"))
    successor = await declared(cluster, "dead")
    await bind(cluster, "failed", "dead")
    await restart(cluster)  # The source has never had an answer.
    appends.released.set()
    assert await outcomes(source) == dict(kept=2)
    assert await successor.values() == numbers(2)


@pytest.mark.parametrize("keeps_topic", [False, True])
@pytest.mark.parametrize("is_answered", [False, True])
@with_api(nodes=1)
async def test_a_redeclared_queue_gets_them_once(cluster, *, monkeypatch, keeps_topic, is_answered):
    source, appends = await in_flight(
        cluster, monkeypatch, keeps_topic=keeps_topic, **AT_LEAST_ONCE
    )
    await delete(Declared(cluster, "dead"))
    appends.is_available = is_answered
    appends.released.set()
    assert await outcomes(source) == dict(waiting=2)

    appends.is_available = False
    successor = await declared(cluster, "dead")
    await bind(cluster, "failed", "dead")
    await reject_new(source, b"later")
    assert await outcomes(source) == dict(waiting=3)
    await restart(cluster)
    appends.is_available = True
    assert await outcomes(source) == dict(kept=3)
    assert await successor.values() == [*numbers(2), b"later"]
    if keeps_topic:
        audit = Declared(cluster, "dead", subscription="audit")
        assert await audit.values() == [*numbers(2), b"later"]
