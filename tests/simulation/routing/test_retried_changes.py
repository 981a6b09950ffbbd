"""Checks that a change of the topology which its node repeats does not undo a later one."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from node.store.metadata.routing import commands as r
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.catalog_delays import DelayedCommand, controller_followers

pytestmark = pytest.mark.longer

DECLARE = m.ExchangeDeclare(exchange="x", type="fanout")
DELETE = m.ExchangeDelete(exchange="x")
BIND = m.QueueBind(queue="q", exchange="x")
UNBIND = m.QueueUnbind(queue="q", exchange="x")


async def overtake(cluster, delayed, first, later):
    """Completes the `later` methods on another node while `first` is delayed."""
    slow, fast = [await cluster.channel(node_id) for node_id in controller_followers(cluster)]
    pending = asyncio.create_task(slow.call(first))
    await delayed.stopped.wait()
    for method in later:
        await fast.call(method)
    delayed.resume.set()
    await pending


async def prepared(cluster):
    channel = await cluster.channel()
    await channel.declare("q")
    await channel.call(DECLARE)
    return channel


def count_bindings(cluster):
    (count,) = {len(broker.catalog.bindings) for broker in cluster.brokers()}
    return count


@pytest.mark.parametrize("later", [[UNBIND], [DELETE, DECLARE]])
@with_amqp
async def test_a_late_bind_does_not_restore_a_binding(cluster, *, monkeypatch, later):
    channel = await prepared(cluster)
    delayed = DelayedCommand(monkeypatch, r.AddBindings, loses_reply=True)
    await overtake(cluster, delayed, BIND, later)
    assert count_bindings(cluster) == 0
    await channel.call(BIND)
    assert count_bindings(cluster) == 1


@pytest.mark.parametrize("loses_reply", [False, True])
@with_amqp
async def test_a_late_unbind_spares_a_new_binding(cluster, *, monkeypatch, loses_reply):
    channel = await prepared(cluster)
    await channel.call(BIND)
    delayed = DelayedCommand(monkeypatch, r.DropBindings, loses_reply=loses_reply)
    await overtake(cluster, delayed, UNBIND, [UNBIND, BIND])
    assert count_bindings(cluster) == 1


@with_amqp
async def test_a_late_declaration_does_not_restore_an_exchange(cluster, *, monkeypatch):
    delayed = DelayedCommand(monkeypatch, r.PutExchange, loses_reply=True)
    await overtake(cluster, delayed, DECLARE, [DELETE])
    assert not any(broker.catalog.exchanges for broker in cluster.brokers())
