"""Tests each feature with every creator of a queue, every sender and every consumer.

A test holds one feature and one creator. It compares the outcomes of all its cells at the end, so
that a failure shows each pair of protocols that it affects.
"""

import asyncio

import pytest

from tests.simulation.matrix import creators, senders
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.creators import CREATORS
from tests.simulation.matrix.receivers import (
    BROWSERS,
    RECEIVERS,
    SELECTING,
    Native,
    NativeBrowser,
    Redis,
)
from tests.simulation.matrix.senders import DELAYING, SENDERS
from tests.tiers import tiered

RED = "color = 'red'"
DELAY_S = 3


def each_creator(quick):
    """Runs one creator in `make test`, the next in CI, and the others in `make test-all`."""
    first = CREATORS.index(quick)
    return pytest.mark.parametrize("create", tiered(CREATORS[first:] + CREATORS[:first], longer=1))


def names(protocols):
    return sorted(one.__name__ for one in protocols)


async def send_all(clients, queue, protocols, prefix="", **features):
    for send in protocols:
        await send(clients, queue, prefix + send.__name__, **features)


async def left_in(clients, queue):
    return sorted(await NativeBrowser(clients, queue).receive())


def receivers_for(create):
    """The order of a FIFO queue conflicts with Redis groups; see test_conflicts.py."""
    return [one for one in RECEIVERS if (create, one) != (creators.sqs_fifo, Redis)]


@pytest.mark.longer
@each_creator(creators.openwire)
@with_every_client
async def test_every_consumer_receives_from_every_sender(clients, *, create):
    queue, seen = await create(clients, "q"), {}
    for kind in receivers_for(create):
        await send_all(clients, queue, SENDERS)
        async with kind(clients, queue) as receiver:
            texts = await receiver.drain()
        seen[kind.__name__] = sorted(texts), await left_in(clients, queue)
    assert seen == dict.fromkeys(seen, (names(SENDERS), []))


@pytest.mark.longer
@each_creator(creators.sqs_standard)
@with_every_client
async def test_a_selector_takes_only_its_messages(clients, *, create):
    queue, seen = await create(clients, "q"), {}
    await send_all(clients, queue, SENDERS, "blue-", color="blue")
    for kind in SELECTING:
        await send_all(clients, queue, SENDERS, color="red")
        async with kind(clients, queue, selector=RED) as receiver:
            seen[kind.__name__] = sorted(await receiver.drain())
    assert seen == dict.fromkeys(seen, names(SENDERS))
    assert await left_in(clients, queue) == [f"blue-{name}" for name in names(SENDERS)]


@pytest.mark.longer
@each_creator(creators.redis)
@with_every_client
async def test_a_delayed_message_arrives_when_it_is_due(clients, *, create):
    # SQS itself has no delays for single messages of a FIFO queue.
    delaying = [one for one in DELAYING if (create, one) != (creators.sqs_fifo, senders.sqs)]
    queue, seen = await create(clients, "q"), {}
    for kind in receivers_for(create):
        await send_all(clients, queue, delaying, delay_s=DELAY_S)
        await senders.native(clients, queue, "prompt")
        async with kind(clients, queue) as receiver:
            early = await receiver.drain()
            await asyncio.sleep(DELAY_S)
            seen[kind.__name__] = early, sorted(await receiver.drain())
    assert seen == dict.fromkeys(seen, (["prompt"], names(delaying)))


@pytest.mark.longer
@each_creator(creators.subscription)
@with_every_client
async def test_a_browser_sees_the_messages_and_takes_none(clients, *, create):
    queue, seen = await create(clients, "q"), {}
    await send_all(clients, queue, SENDERS, color="red")
    await senders.native(clients, queue, "blue", color="blue")
    everything = ["blue", *names(SENDERS)]
    for kind in BROWSERS:
        for selector in ("", RED):
            async with kind(clients, queue, selector=selector) as browser:
                seen.setdefault(kind.__name__, []).append(sorted(await browser.receive()))
    assert seen == {name: [sorted(everything), names(SENDERS)] for name in seen}
    assert sorted(await Native(clients, queue).drain()) == sorted(everything)


@each_creator(creators.amqp_quorum)
@with_every_client
async def test_a_new_redis_group_gets_its_own_copy_of_every_message(clients, *, create):
    queue, call = await create(clients, "q"), clients.redis.call
    await call("XGROUP", "CREATE", queue.topic, "audit", "$")
    await send_all(clients, queue, SENDERS)
    assert sorted(await Native(clients, queue).drain()) == names(SENDERS)
    reader = Redis(clients, queue._replace(subscription="audit"))
    assert sorted(await reader.receive()) == names(SENDERS)
    _, claimed, _ = await call("XAUTOCLAIM", queue.topic, "audit", "other", 0, "0", "JUSTID")
    assert sorted(claimed) == sorted(reader.held)
    await reader.acknowledge()
    assert (await call("XPENDING", queue.topic, "audit"))[0] == 0


@pytest.mark.exhaustive
@each_creator(creators.declared)
@with_every_client
async def test_a_message_group_is_never_split_between_consumers(clients, *, create):
    """Each sender meets each kind of consumer, beside a rival of the next kind."""
    kinds = [one for one in RECEIVERS if one is not Redis]  # See test_conflicts.py.
    queue, seen = await create(clients, "q"), {}
    for kind, rival_kind in zip(kinds, [*kinds[1:], kinds[0]], strict=True):
        for send in SENDERS:
            group = f"{send.__name__}-{kind.__name__}"
            async with kind(clients, queue, window=1) as owner:
                for text in ("first", "second"):
                    await send(clients, queue, text, group=group)
                first = await owner.receive()
                async with rival_kind(clients, queue) as rival:
                    await send(clients, queue, "other", group=f"{group}-other")
                    others = await rival.drain()
                await owner.acknowledge()
                seen[group] = first, others, await owner.drain()
    assert seen == dict.fromkeys(seen, (["first"], ["other"], ["second"]))
