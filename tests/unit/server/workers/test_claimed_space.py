"""Tests that the workers of a node take their disk space from one account."""

import os
import sys

import pytest

from cluster.space import NotEnoughSpace, Purpose, SpaceAccount
from node.server.workers import claimed_space
from tests.simulation.memory_engine import MemoryEngine

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="workers need Linux")


@pytest.fixture
def descriptor():
    created = claimed_space.create()
    yield created
    os.close(created)


def account_of(descriptor, worker):
    account = SpaceAccount(MemoryEngine(disk_bytes=1_000), room_bytes_min=0)
    account.share(claimed_space.totals_of(descriptor, worker))
    return account


def test_two_workers_cannot_reserve_the_same_space(descriptor):
    first, last = account_of(descriptor, 0), account_of(descriptor, 31)
    with first.claim(700, Purpose.CATCH_UP) as claim:
        with pytest.raises(NotEnoughSpace) as refusal, last.claim(400, Purpose.COMPACTION):
            pass
        assert refusal.value.lacking_bytes == 100
        claim.wrote(200)
        with last.claim(400, Purpose.COMPACTION):
            assert last.incoming_bytes() == 500
    assert last.spare_bytes(Purpose.MOVE) == 1_000


def test_the_end_of_a_worker_releases_only_its_own_space(descriptor):
    survivor = account_of(descriptor, 0)
    claimed_space.totals_of(descriptor, 1).add(Purpose.MOVE, 500)
    with survivor.claim(100, Purpose.MOVE):
        claimed_space.totals_of(descriptor, 1).clear()
        assert survivor.incoming_bytes() == 100
