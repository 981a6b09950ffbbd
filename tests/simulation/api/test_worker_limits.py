"""Checks that quotas and the limit on failed logins hold across the workers of a node."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from node.api.auth.failed_logins import USER_FAILURES_BURST, USER_FAILURES_PER_S
from node.base.rpc.errors import RequestRefused
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import security_pb2 as security
from tests.simulation.api.secured import QUEUE, batch, caller, refused, secured
from tests.simulation.api.subscriber import subscribe

RATE = 10_000
SECONDS = 4


def workers_of(s, node_id):
    return [worker.services.api for worker in s.cluster.machines[node_id].workers]


async def repeat(action, api):
    """Calls `action` for SECONDS, obeying `retry_after_ms`. Returns the count of each outcome."""
    loop, outcomes = asyncio.get_running_loop(), Counter()
    end = loop.time() + SECONDS
    while loop.time() < end:
        try:
            await action(api)
            outcomes["OK"] += 1
        except RequestRefused as error:
            outcomes[error.reason] += 1
            await asyncio.sleep(error.error.retry_after_ms / 1000)
    return outcomes


@pytest.mark.exhaustive
@secured(workers=2)
async def test_the_workers_of_a_node_share_rates_and_failed_logins(s):
    user = await s.user("user", "produce shop/jobs")
    await s.quota(principal="user", produce_bytes_per_s=RATE)

    async def produce(api):
        await api.publish(batch(size=RATE // 4), user())

    async def guess(api):
        await api.security.who_am_i(security.WhoAmIRequest(), caller("wrong")())

    # Node 1 is used through one worker, which must get the whole rate.
    apis = [*workers_of(s, 2), workers_of(s, 1)[1]]
    first, second, alone = await asyncio.gather(*(repeat(produce, api) for api in apis))
    assert min(first["OK"], second["OK"]) > 0
    assert first["OK"] + second["OK"] == pytest.approx(4 * (SECONDS + 1), abs=3)
    assert alone["OK"] == pytest.approx(4 * (SECONDS + 1), abs=3)

    # One worker's failures use up the other's burst.
    for _ in range(USER_FAILURES_BURST):
        with refused("UNAUTHENTICATED"):
            await guess(apis[0])
    await asyncio.sleep(0.2)
    with refused("THROTTLED"):
        await guess(apis[1])
    outcomes = await asyncio.gather(*(repeat(guess, api) for api in apis[:2]))
    guesses = sum(one["UNAUTHENTICATED"] for one in outcomes)
    assert guesses == pytest.approx(SECONDS * USER_FAILURES_PER_S, abs=2)


@pytest.mark.longer
@secured(workers=2)
async def test_the_workers_of_a_node_share_the_connection_quota(s):
    await s.user("user", "admin shop/jobs")
    await s.quota(principal="user", connections_max=3)
    apis = workers_of(s, 2)

    async def connect(streams, api, name):
        context = caller(s.tokens["user"].secret, name)()
        try:
            async with asyncio.timeout(5):
                ticket = await api._admission.admit("Consume", context)
        except RequestRefused as error:
            assert error.error.limit.name == "connections_max"  # noqa: PT017
            return False
        streams.enter_context(ticket)
        return True

    async with AsyncExitStack() as streams:
        at_once = await asyncio.gather(*(connect(streams, apis[n % 2], f"a{n}") for n in range(8)))
        assert 2 <= sum(at_once) <= 3  # Two claims for the last slot may both fail.
        await asyncio.sleep(0.2)
        in_turn = [await connect(streams, apis[n % 2], f"b{n}") for n in range(4)]
        assert sum(at_once) + sum(in_turn) == 3
        assert await connect(streams, workers_of(s, 1)[1], "another node")

    # One worker can have the whole quota, although the other has just used part of it.
    await asyncio.sleep(0.2)
    session = pb.OpenSession(**QUEUE, window_records=1)
    async with AsyncExitStack() as streams:
        for name in "xyz":
            context = caller(s.tokens["user"].secret, name)()
            await streams.enter_async_context(subscribe(apis[1], session, context))
        with refused("THROTTLED", "3 connections"):
            await apis[0].publish(batch(), caller(s.tokens["user"].secret, "w")())
