"""Requires the same replies of Redis and quorumq, except for what `normalisation.py` lists.

REDIS_PARITY_SEEDS=100..300 runs these seeds instead of the first few.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from bench.compare.redis_server import redis_server
from node.local_node import free_ports
from tests.operations.programs import CACHE
from tests.redis.parity.comparison import ServerPair, parsed, server_pair
from tests.redis.parity.scenarios import SCENARIOS, WAKINGS
from tests.redis.parity.sequences import StepSource

SEEDS = range(*map(int, os.environ.get("REDIS_PARITY_SEEDS", "0..10").split("..")))
STEPS = 300
# The first test may have to download Redis.
pytestmark = pytest.mark.timeout(400)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def reference(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    (port,) = free_ports(1)
    async with redis_server(CACHE, tmp_path_factory.mktemp("redis"), port):
        yield f"127.0.0.1:{port}"


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def servers(request, reference, addresses) -> Iterator[ServerPair]:
    with server_pair(reference, addresses, request.param) as pair:
        yield pair


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_sequence_has_the_same_replies(servers, seed) -> None:
    source = StepSource(seed)
    for step in source.prologue():
        source.follow(step, servers.require(step))
    for _ in range(STEPS):
        step = source.draw()
        source.follow(step, servers.require(step))
    for step in source.epilogue():
        servers.require(step)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_scenario_has_the_same_replies(servers, scenario) -> None:
    for line in SCENARIOS[scenario].strip().splitlines():
        servers.require(parsed(line))


@pytest.mark.parametrize(("read", "change"), WAKINGS)
def test_a_blocked_read_ends_in_the_same_way(servers, read, change) -> None:
    servers.require(parsed("XADD s 1 a 1; XGROUP CREATE s g $"))
    theirs, ours = servers.wake(parsed(read), parsed(change))
    assert ours == theirs


@pytest.mark.parametrize("threshold", ["MAXLEN ~ 150", "MINID ~ 351"])
def test_approximate_trimming_removes_old_entries_and_no_others(servers, threshold) -> None:
    servers.require(parsed(";".join(f"XADD s {ms} a 1" for ms in range(1, 501))))
    for removed, entries in servers.run(parsed(f"XTRIM s {threshold}; XRANGE s - +")):
        assert 250 <= removed <= 350
        assert [id for id, _ in entries] == [b"%d-0" % ms for ms in range(removed + 1, 501)]
