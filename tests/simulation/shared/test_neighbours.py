"""Checks that a flood in one instance leaves room for the others of its group."""

import pytest

from cluster.api import Throttled
from node.store.metadata.shared import apply
from node.store.replica.instance_group import UNAPPLIED_BYTES_MAX, InstanceGroup
from tests.simulation.redis.harness import with_redis

VALUE = b"x" * 200_000


def test_a_flood_is_throttled_before_its_group_is(monkeypatch, small_limits):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)
    proposed, propose = [], InstanceGroup.propose

    def recording(group, data, *arguments, **options):
        proposed.append((group, data))
        return propose(group, data, *arguments, **options)

    async def scenario(cluster):
        client = cluster.connect()
        monkeypatch.setattr(InstanceGroup, "propose", recording)
        for key in ("flooded", "calm"):
            await client.call("XADD", key, "*", "f", "v")  # Only the second entry loads it.
            await client.call("XADD", key, "*", "f", VALUE)
        (flooded, flood), (calm, message) = [one for one in proposed if len(one[1]) > len(VALUE)]
        assert flooded.host is calm.host
        # A repeated command adds no entry, but takes the same room.
        for _ in range(UNAPPLIED_BYTES_MAX // len(flood) + 1):
            propose(flooded, flood)
        with pytest.raises(Throttled):
            propose(flooded, flood)
        await propose(calm, message)
        await client.call("XADD", "flooded", "*", "f", VALUE)
        assert await client.call("XLEN", "flooded") == 3

    with_redis.run(scenario)
