"""Checks that the status and the errors of a mirror tell an operator what to do next."""

import asyncio

import pytest

from node.protocols.sources.drains import stomp
from node.protocols.sources.drains.model import SourceBroker
from quorumq.errors import QuorumqError
from tests.simulation.health import resource_warnings
from tests.simulation.mirrors.harness import NAME, two_sites
from tests.simulation.mirrors.queues import PLACEMENTS, create_queue
from tests.simulation.mirrors.test_failback import replace

pytestmark = pytest.mark.longer


@pytest.mark.parametrize("force", [False, True])
@two_sites(nodes=1)
async def test_a_pattern_that_matches_nothing_is_a_notice(source, standby, *, force):
    await create_queue(source, "jobs", "shared")
    assert not (await standby.mirror(pattern="typo")).mirror.notices
    (notice,) = (await standby.caught_up()).notices
    assert "nothing at the source matches" in notice.message
    promoted = await standby.promote(force=force)
    assert (list(promoted.promotion.notes), list(promoted.notices)) == ([notice], [])


@two_sites(nodes=1)
async def test_a_pattern_that_would_match_slowly_is_refused(source, standby):
    with pytest.raises(QuorumqError, match="repeats a group too often"):
        await standby.mirror(pattern=r"a*a*a*(?:\B){6000}[bc]")
    assert not source.catalog.mirror_by_name


@two_sites(nodes=1)
async def test_a_paused_mirror_does_not_claim_to_be_current(source, standby):
    await create_queue(source, "jobs", "shared")
    await standby.mirror()
    assert not (await standby.caught_up()).is_lag_unknown
    mirrors = standby.client.mirrors
    await mirrors.pause_mirror(NAME)
    await source.client.send("jobs", b"job")
    await asyncio.sleep(5)
    (paused,) = await mirrors.list_mirrors()
    assert (paused.is_lag_unknown, paused.verdict.kind) == (True, "mirror_paused")
    await mirrors.resume_mirror(NAME)
    await standby.caught_up()
    (resumed,) = await mirrors.list_mirrors()
    assert (resumed.is_lag_unknown, resumed.HasField("verdict")) == (False, False)


class SlowEmptyBroker:
    backlog = SourceBroker.backlog

    def __init__(self, _api, run):
        self.run = run

    async def log_in(self):
        pass

    async def queues(self):
        await asyncio.sleep(1)
        return []

    async def copy_topology(self, _queues):
        return []


def test_a_new_drain_is_copying_until_it_finds_that_nothing_matches(monkeypatch):
    async def scenario(_source, standby):
        assert (await standby.mirror(source="stomp://node-1:61613", drain=True)).mirror.is_copying
        await asyncio.sleep(0.5)
        assert (await standby.status()).is_copying
        (notice,) = (await standby.caught_up()).notices
        assert "nothing at the source matches" in notice.message
        assert list((await standby.promote()).promotion.notes) == [notice]

    monkeypatch.setattr(stomp.StompSource, "BROKER", SlowEmptyBroker)
    two_sites.run(scenario, nodes=1)


@PLACEMENTS
@two_sites(nodes=1)
async def test_a_hand_over_is_a_warning_only_while_it_keeps_a_topic_read_only(
    east, west, *, placement
):
    await create_queue(east, "jobs", placement)
    await west.mirror()
    await west.promote()
    (outgoing,) = east.catalog.mirror_by_name
    (notice,) = (await east.status(outgoing)).notices
    assert notice.subject == "topic default/jobs"
    assert "has handed over" in (await resource_warnings(east.client))[0]
    with pytest.raises(QuorumqError, match=r"has ended; .* delete it and create it anew"):
        await west.alter(paused=False)
    with pytest.raises(QuorumqError, match=f"another mirror {NAME}; delete it first"):
        await west.mirror()

    await east.mirror("back")
    (notice,) = (await east.caught_up("back")).notices
    assert "mirror resume back --replace" in notice.message
    with pytest.raises(QuorumqError, match="resume --replace"):
        await east.promote("back")
    await replace(east, "back")
    (notice,) = (await east.status(outgoing)).notices
    assert "none of its topics is left" in notice.message
    assert not await resource_warnings(east.client)
