"""Publishes and acknowledges in AMQP transactions. Some outputs have no queue.

With a focus on this feature, all queues share one Raft group, so that many commits are one atomic
entry. Half of those runs play only relay.py. In the others, the usual queues get further
transacted clients.
"""

import asyncio
from contextlib import suppress

from cluster.tasks import TaskGroup
from node.messaging.transactions import single_entry
from node.messaging.transactions.buffered import BufferedCommits
from node.protocols.amqp import methods as m
from node.store.metadata.shared import apply
from node.store.replica.shared_store import SharedStore
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.whole.features import native_transactions
from tests.simulation.whole.features.amqp import has_lost_its_messages, open_channel, properties_of
from tests.simulation.whole.ledger import now
from tests.simulation.whole.relay import Relay

_NAME = "AMQP transaction"
_ACCESS_REFUSED = 403
_MERGING_S = 0.1


def prepare_required(world, random):
    check_atomic = SharedStore._check_atomic

    def counted(store, *arguments):
        refused = check_atomic(store, *arguments)
        if store.leader_term:
            world.facts[f"atomic entry {'aborted' if refused else 'applied'}"] += 1
        return refused

    world.patch.setattr(SharedStore, "_check_atomic", counted)
    world.patch.setattr(apply, "SHARED_GROUPS", 1)
    world.layout.shares_all = True
    if random.random() < 0.5:  # Otherwise only a race would leave a refusal to the replicas.
        world.patch.setattr(single_entry, "first_refusal", lambda _commands: None)
        world.patch.setattr(single_entry, "is_held", lambda *_arguments: False)
    if random.random() < 0.7:
        _merge_for_longer(world)
    if not world.layout.queues:
        world.relay = Relay(world)
        world.before_traffic.append(world.relay.create)
        world.before_drain.append(world.relay.check)


def _merge_for_longer(world):
    """An iteration of the event loop takes no virtual time, so commits would hardly ever merge."""
    commit_merged = BufferedCommits._commit_merged

    async def delayed(commits, key, merge):
        await asyncio.sleep(_MERGING_S)
        is_committed = await commit_merged(commits, key, merge)
        if len(merge.work.members) > 1:
            world.facts[f"merged transaction {'committed' if is_committed else 'divided'}"] += 1
        return is_committed

    world.patch.setattr(BufferedCommits, "_commit_merged", delayed)


async def operate_required(world, _random):
    async def repeat(clients, place):
        random = world.fork_random()
        while world.is_running:
            await asyncio.sleep(random.uniform(0.0, 0.3))
            await random.choice(clients)(world, random, place)

    async with TaskGroup("transactions") as tasks:
        if not world.layout.queues:
            tasks.start(world.relay.run(), name="relay")
        for route in world.layout.routes:
            tasks.start(repeat([produce, native_transactions.produce], route), name="producer")
        for queue in world.layout.queues:
            if queue.role == "work":
                tasks.start(repeat([consume, native_transactions.consume], queue), name="consumer")


async def produce(world, random, route):
    with world.tolerating(ClosedByServer):
        async with open_channel(world, random) as channel:
            await channel.call(m.TxSelect())
            for _ in world.rounds(random):
                entry = world.begin_transaction(_NAME)
                for one in (route, *random.sample(world.layout.routes, random.choice([0, 1]))):
                    _publish(world, random, channel, entry, one)
                if not await _end(world, random, channel, entry):
                    return
                await world.pause(random)


async def consume(world, random, queue):
    # basic.get shares the session of its node's active consumer.
    polls = random.random() < 0.4 and not queue.is_single_active
    with world.tolerating(ClosedByServer):
        async with open_channel(world, random) as channel:
            await channel.call(m.TxSelect())
            name, opened_at = world.name(_NAME), now()
            if polls or await _subscribe(random, channel, queue):
                await _forward(world, random, channel, queue, name, None if polls else opened_at)
    world.interrupt(queue)


async def _subscribe(random, channel, queue):
    """Returns False if another consumer has exclusive use."""
    await channel.call(m.BasicQos(prefetch_count=random.choice([1, 5])))
    try:
        await channel.consume(queue.name)
    except ClosedByServer as closed:
        if (closed.scope, closed.code) != ("channel", _ACCESS_REFUSED):
            raise
        return False
    return True


async def _forward(world, random, channel, queue, name, subscribed_at):
    """Replaces deliveries by new messages, until a transaction does not commit."""
    taken_at = subscribed_at
    for _ in world.rounds(random):
        asked_at = subscribed_at or now()
        if subscribed_at is None:
            got = [one] if (one := await channel.get(queue.name)) else []
        else:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.3):
                    await channel.until(channel.pending)
            got = await channel.take(len(channel.pending()))
        values = [one.body for one in got]
        handlings = world.received(queue, name, values, asked_at=asked_at, buffered_since=taken_at)
        taken_at = taken_at and now()
        if not got:
            continue
        entry = world.begin_transaction(_NAME)
        entry.acknowledge(handlings)
        channel.ack(got[-1].delivery_tag, multiple=True)
        _publish(world, random, channel, entry, random.choice(world.layout.routes))
        lacks_queue = random.random() < 0.25
        if lacks_queue:
            await _publish_to_missing_queue(world, random, channel)
        if not await _end(world, random, channel, entry, lacks_queue=lacks_queue):
            break
    if channel.closed is None and not has_lost_its_messages(world, channel):
        await channel.close()


def _publish(world, random, channel, entry, route):
    delays = ["delay_ms"] * route.is_delayed
    batch = world.draw_batch(random, route, _NAME, "priority", "ttl_ms", *delays)
    entry.send(batch)
    for one in batch:
        properties = properties_of(one)
        channel.publish(route.key, one.value, exchange=route.exchange, properties=properties)


async def _publish_to_missing_queue(world, random, channel):
    """The queue has never existed, or is deleted before the commit. Either must abort it."""
    name = world.name("missing").replace("#", "-")
    exchange = random.choice(["", "amq.direct", "amq.headers"])
    is_deleted = not exchange and random.random() < 0.5
    if is_deleted:
        await channel.declare(name, {"x-expires": 5_000})  # A fault can prevent its deletion.
    channel.publish(name, b"output", exchange=exchange, mandatory=exchange == "amq.headers")
    if is_deleted:
        await channel.call(m.QueueDelete(queue=name))


async def _end(world, random, channel, entry, *, lacks_queue=False):
    """Returns whether the transaction has committed."""
    if random.random() < 0.15:
        entry.aborted()
        await channel.call(m.TxRollback())
        return False
    entry.committing()
    try:
        await channel.call(m.TxCommit())
    except ClosedByServer as closed:
        if "tx aborted: " not in closed.text:
            raise
        entry.aborted()
        world.facts["AMQP transaction aborted"] += 1
        world.facts["AMQP transaction without its queue aborted"] += lacks_queue
        has_cause = any(one.route.may_refuse for one in entry.outputs) or any(
            world.ledger.was_redriven(one.queue) for one in entry.inputs
        )
        if not (has_cause or lacks_queue):
            raise
        return False
    entry.committed()
    if lacks_queue:
        world.violations.append(("output without a queue", f"{entry} has consumed its inputs"))
    world.facts["AMQP transaction committed"] += 1
    return True
