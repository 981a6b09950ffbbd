"""Tests which failures of each protocol leave a kept dead letter, and that copies have them too."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.declared import Declared, declared
from tests.simulation.api.letters import AT_MOST_ONCE, create, outcomes, reject_new
from tests.simulation.backup.harness import with_backups
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mirrors.queues import PLACEMENTS, create_queue, finish, send
from tests.simulation.policies.harness import set_policy
from tests.simulation.stomp.harness import with_stomp

pytestmark = pytest.mark.longer


@pytest.mark.parametrize("is_transacted", [False, True])
@pytest.mark.parametrize(("requeue", "expected"), [(False, "dropped"), (True, "waiting")])
@with_amqp(nodes=1)
async def test_basic_reject_discards_and_a_delivery_limit_does_not(
    cluster, *, is_transacted, requeue, expected
):
    queue = await declared(cluster, delivery_limit=0)
    await queue.publish(b"job")
    channel = await cluster.channel()
    if is_transacted:
        await channel.call(m.TxSelect())
    job = await channel.get("q")
    channel.send(m.BasicReject(delivery_tag=job.delivery_tag, requeue=requeue))
    if is_transacted:
        await channel.call(m.TxCommit())
    assert await outcomes(queue) == {expected: 1}
    assert await channel.get("q") is None
    assert (await channel.call(m.QueueDelete(queue="q", if_empty=True))).message_count == 0


@pytest.mark.parametrize("is_declared", [False, True])
@with_stomp(nodes=1)
async def test_a_nack_of_a_message_that_is_not_persistent_keeps_it(cluster, *, is_declared):
    if is_declared:
        await declared(cluster)
    client = await cluster.connect()
    await client.publish("/queue/q", b"job")
    await client.subscribe("/queue/q", "client")
    await client.nack(*await client.take())
    assert await outcomes(Declared(cluster, "q")) == dict(waiting=1)
    assert (await Declared(cluster, "ActiveMQ.DLQ").info()).ready_messages == 0


@with_amqp(nodes=1)
async def test_a_policy_makes_any_subscription_drop_its_dead_letters(cluster):
    await create(cluster, "q", "work")
    await set_policy(cluster, "^q$", **AT_MOST_ONCE)
    await reject_new(Declared(cluster, "q", "work"), b"job")
    await asyncio.sleep(1)
    (state,) = cluster.leader(Declared(cluster, "q").group_id).store.machine.queues
    assert (state.done_below, state.dead_letter_records) == (1, 0)


async def keep_two(site, placement):
    await create_queue(site, "t", placement)
    await send(site, "t", range(5))
    await finish(site, "t", 2, "dead_letter")
    await finish(site, "t", 3)
    await asyncio.sleep(60)


async def redriven_values(client):
    await client.admin.redrive("t", kept_by="queue")
    await asyncio.sleep(5)
    return [one.record.value for one in await client.pull("t", "queue", 10)]


@PLACEMENTS
@with_backups(nodes=1)
async def test_a_backup_has_the_kept_letters(scene, *, placement):
    await keep_two(scene, placement)
    await scene.create()
    async with scene.restored() as client:
        assert await redriven_values(client) == [b"0", b"1"]


@PLACEMENTS
@two_sites(nodes=1)
async def test_a_promoted_standby_has_the_kept_letters(source, standby, *, placement):
    await standby.mirror()
    await keep_two(source, placement)
    await standby.caught_up()
    await standby.promote()
    assert await redriven_values(standby.client) == [b"0", b"1"]
