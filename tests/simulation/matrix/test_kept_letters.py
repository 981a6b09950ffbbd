"""Tests which failures of each protocol leave a kept dead letter, and that copies have them too."""

import asyncio
from unittest.mock import ANY

import pytest

from node.partition.queues import kept_letters, stored_failures
from node.protocols.amqp import methods as m
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.declared import Declared, declared
from tests.simulation.api.kept import browsed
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


@pytest.mark.parametrize("has_policy", [False, True])
@with_amqp(nodes=1)
async def test_a_quorum_queue_gives_up_a_failing_message_by_default(cluster, *, has_policy):
    if has_policy:
        await set_policy(cluster, "^q$", length_max=10)
    channel = await cluster.channel()
    await channel.declare("q", {"x-queue-type": "quorum"})
    channel.publish("q", b"bad")
    channel.publish("q", b"good")
    for _ in range(21):
        job = await channel.get("q")
        assert job.body == b"bad"
        channel.send(m.BasicReject(delivery_tag=job.delivery_tag, requeue=True))
    assert (await channel.get("q")).body == b"good"
    assert await browsed(Declared(cluster, "q")) == [(b"bad", ANY)]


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


@pytest.fixture
def small_limits(monkeypatch):
    """Makes a few letters keep their reasons on disk."""
    monkeypatch.setattr(kept_letters, "DETAILED_ROWS_MAX", 1)
    monkeypatch.setattr(stored_failures, "UNSAVED_BYTES_MAX", 1)


async def keep_some(site, placement):
    await create_queue(site, "t", placement)
    await site.client.admin.alter_topic("t", retention_consumed=True, allow_data_loss=True)
    await send(site, "t", range(8))
    for number in range(4):
        (one,) = await site.client.pull("t", "queue", 1, wait_ms=5_000)
        await site.client.settle([one.receipt], "dead_letter", reason=f"r{number}")
        await finish(site, "t", 1)
    await asyncio.sleep(60)


async def check_letters(client):
    summary = await client.admin.summarize_dead_letters("t", kept_by="queue")
    assert sorted(group.reason for group in summary.groups) == ["r0", "r1", "r2", "r3"]
    await client.admin.redrive("t", kept_by="queue")
    await asyncio.sleep(5)
    values = [one.record.value for one in await client.pull("t", "queue", 10)]
    assert values == [b"0", b"2", b"4", b"6"]


@pytest.mark.usefixtures("small_limits")
@PLACEMENTS
@with_backups(nodes=1)
async def test_a_backup_has_the_kept_letters(scene, *, placement):
    await keep_some(scene, placement)
    await scene.create()
    async with scene.restored() as client:
        await check_letters(client)


@pytest.mark.usefixtures("small_limits")
@PLACEMENTS
@two_sites(nodes=1)
async def test_a_promoted_standby_has_the_kept_letters(source, standby, *, placement):
    await standby.mirror()
    await keep_some(source, placement)
    await standby.caught_up()
    await standby.promote()
    await check_letters(standby.client)
