"""Mixes messages for many idle queues with messages for one, and checks each queue's log.

Its own queues have no consumers, so they show exactly what was stored, and in which order. One
of them refuses large messages, which must then not be confirmed.
"""

import asyncio
from collections import Counter, defaultdict
from functools import partial

from node.log.produce import fan_out_window, group_batcher
from node.log.produce.group_requests import GroupRequests
from node.protocols.amqp import methods as m
from quorumq.errors import QuorumqError
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.amqp.publishers import confirmed
from tests.simulation.schedules.harness import read
from tests.simulation.whole.features.amqp import open_channel
from tests.simulation.whole.ledger import now

_EXCHANGE = "broadcasts"
_EXPIRING = "broadcast-later"  # Its dead letters go to the exchange.
_QUEUES = [f"audience{number}" for number in range(5)]
_NARROW = _QUEUES[-1]
_NARROW_BYTES_MAX = 1_024
_ARRIVAL_S_MAX = 120


def prepare(world, random):
    """Also makes the small fan-outs of the other features wide, in some runs."""
    world.patch.setattr(fan_out_window, "_NARROW_QUEUES_MAX", random.choice([1, 1, 16]))
    world.patch.setattr(group_batcher, "COPIES_MAX", random.choice([2, 128]))
    send = GroupRequests.send

    async def count(requests, host_id, request, deadline):
        response = await send(requests, host_id, request, deadline)
        kind = "dead letters" if request.HasField("origin") else "copies"
        world.facts[f"fan-out: grouped {kind}"] += len(request.numbers) - len(response.unstored)
        world.facts[f"fan-out: returned {kind}"] += len(response.unstored)
        return response

    world.patch.setattr(GroupRequests, "send", count)
    if not world.skips("fan_out", random, 1 if world.focus else 0.85):
        world.before_traffic.append(partial(_declare, world))


async def _declare(world):
    if world.changes_site:
        return
    routing = world.client.routing
    await routing.declare_exchange(_EXCHANGE, "fanout")
    await routing.declare_queue(_EXPIRING, message_ttl_ms=50, dead_letter_exchange=_EXCHANGE)
    for name in _QUEUES:
        await routing.declare_queue(name, placement="shared")
        await routing.bind(_EXCHANGE, queue=name)
    await world.client.admin.alter_topic(_NARROW, record_bytes_max=_NARROW_BYTES_MAX)
    world.facts["fan-out queues"] += len(_QUEUES)


async def operate(world, random):
    if not world.facts["fan-out queues"]:
        return
    sent = defaultdict(dict)  # for each queue, whether each of its messages was confirmed
    world.after_traffic.append(partial(_check, world, sent))
    publishers = [_publish(world, world.fork_random(), sent) for _ in range(2)]
    await asyncio.gather(*publishers, _move(world, random))


async def _move(world, random):
    await world.some_time(random)
    with world.tolerating(QuorumqError):
        await world.client.admin.alter_topic(random.choice(_QUEUES), placement="dedicated")


async def _publish(world, random, sent):
    while world.is_running:
        await world.pause(random)
        with world.tolerating(ClosedByServer):
            async with open_channel(world, random) as channel:
                await channel.call(m.ConfirmSelect())
                await _send_burst(world, random, channel, sent)


async def _send_burst(world, random, channel, sent):
    """A value names its channel and its place there. Dead letters have an order of their own."""
    name = world.name("burst")
    messages = []
    for place in range(random.choice([2, 12])):
        key = random.choice(["", "", "", "", _EXPIRING, *_QUEUES[:3]])
        value = f"{name}{'-late' * (key == _EXPIRING)} {place:02}".encode()
        if not key and random.random() < 0.1:
            value = value.ljust(2 * _NARROW_BYTES_MAX, b".")
        queues = [key] if key in _QUEUES else _QUEUES
        for queue in queues:
            sent[queue][value] = False
        messages.append((value, queues))
        channel.publish(key, value, exchange="" if key else _EXCHANGE)
        await asyncio.sleep(random.choice([0, 0.0005, 0.003, 0.1]))
    answers = await confirmed(channel, len(messages))
    for (value, queues), is_confirmed in zip(messages, answers, strict=True):
        for queue in queues:
            sent[queue][value] = is_confirmed
        is_too_large = len(value) > _NARROW_BYTES_MAX
        if is_too_large and is_confirmed:
            world.violations.append(("refused copy", f"{value.rstrip(b'.')} was confirmed"))
        elif is_too_large:
            world.facts["fan-out: refused by one queue"] += 1
        elif not is_confirmed:
            world.tolerate(f"basic.nack for {value}")


async def _check(world, sent):
    give_up_at = now() + _ARRIVAL_S_MAX
    for queue, messages in sent.items():
        owed = {value for value, is_confirmed in messages.items() if is_confirmed}
        while True:
            counts = Counter(record.value for record in await read(world.client, queue))
            if owed <= counts.keys() or now() > give_up_at:
                break
            await asyncio.sleep(1)
        for value in sorted(owed | counts.keys()):
            if value not in messages or counts[value] != 1:
                world.violations.append(("fan-out", f"{queue} has {value} {counts[value]} times"))
        stored = sorted((one for one in counts if one in owed), key=lambda one: one.split()[0])
        if stored != sorted(stored):
            world.violations.append(("fan-out order", f"{queue} has {stored}"))
        world.facts["fan-out: copies compared"] += len(stored)
        if stored:
            world.acted_on("fan_out", *_QUEUES)
