"""Checks that a drain does not claim to be current while its source is frozen or has a backlog."""

import asyncio

import pytest

from quorumq.v1 import mirrors_pb2 as pb
from tests.simulation.mirrors.drains import start_drain, with_backlog
from tests.simulation.mirrors.harness import NAME
from tests.simulation.mirrors.queues import send

pytestmark = pytest.mark.longer


@pytest.mark.exhaustive
@with_backlog
async def test_a_source_that_answers_is_never_behind(source, site):
    await start_drain(site)
    await site.caught_up()
    for second in range(60):
        if second % 25 == 0:
            await send(source, "jobs", [3 + second])
        await asyncio.sleep(1)
        status = await site.status()
        assert (status.lag_ms, status.is_lag_unknown) == (0, False)


@with_backlog
async def test_a_frozen_source_is_behind_before_its_connections_time_out(source, site):
    await start_drain(site)
    await site.caught_up()
    source.sockets.is_frozen = True
    await asyncio.sleep(11)
    status = await site.status()
    assert status.lag_ms >= 11_000
    assert not status.problems

    source.sockets.is_frozen = False
    await site.caught_up()


@pytest.mark.exhaustive
@with_backlog
async def test_the_lag_of_a_frozen_source_stays_unknown_during_a_promotion(source, site):
    await start_drain(site)
    await site.caught_up()
    source.sockets.is_frozen = True
    await site.until(lambda one: one.problems)
    await site.client.mirrors.promote_mirror(NAME)
    for _ in range(60):
        status = await site.status()
        assert (status.state, status.is_lag_unknown) == (pb.MIRROR_STATE_DRAINING, True)
        await asyncio.sleep(1)

    source.sockets.is_frozen = False
    await site.until(lambda one: one.state == pb.MIRROR_STATE_PROMOTED)


@with_backlog
async def test_a_forced_promotion_does_not_claim_the_rest_of_a_backlog(source, site):
    await send(source, "jobs", range(3, 500))
    await start_drain(site, bytes_per_s=500)
    await site.until(lambda one: not one.is_copying and one.lag_ms >= 2_000)

    promoted = await site.promote(force=True)
    assert 0 < (await site.client.routing.get_queue("jobs")).ready_messages < 500
    assert promoted.promotion.complete_until_ms == 0
    assert promoted.is_lag_unknown
