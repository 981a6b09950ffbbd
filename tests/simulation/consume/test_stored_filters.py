"""New filters follow CEL's precedence, and those of earlier releases keep their meaning."""

from __future__ import annotations

from typing import Any

import pytest

from node.store.metadata.topics import subscription_settings
from quorumq import QuorumqError, methods
from quorumq.records import encoded_header
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.reading_harness import batch_of, record, store, with_topic

FILTER = "!headers.a == true"


async def alter(cluster: SimCluster, name: str, **settings: Any) -> str:
    """Returns the subscription's filter after the change."""
    config = admin.SubscriptionConfig(**settings)
    request = admin.AlterSubscriptionRequest(topic="t", name=name, config=config)
    response = await ask(cluster, 1, methods.ALTER_SUBSCRIPTION, request)
    return str(response.subscription.config.filter)


@with_topic
async def test_old_and_new_filters_keep_their_meanings_when_declared_again(cluster: SimCluster):
    with pytest.MonkeyPatch.context() as earlier_release:
        earlier_release.setattr(subscription_settings, "stored_form", lambda text: text)
        await create_queue(cluster, "old", filter=FILTER)
    await create_queue(cluster, "new", filter=FILTER)
    headers = [encoded_header(("a", value)) for value in (True, "text", False)]
    await store(cluster, batch_of([record(value=b"", headers=[one]) for one in headers]))
    for name, stored, offsets in (("old", FILTER, [1, 2]), ("new", "!headers.a", [2])):
        await create_queue(cluster, name, filter=FILTER)
        assert await alter(cluster, name, retry_delay_ms=5) == stored
        assert await alter(cluster, name, filter=FILTER) == stored
        async with SimConsumer(cluster, 2, name=name, window_records=10) as consumer:
            await consumer.until(len(offsets))
            assert consumer.offsets() == offsets
    with pytest.raises(QuorumqError, match="binds tighter"):
        await create_queue(cluster, "wrong", filter='!key == "a"')
    with pytest.raises(QuorumqError, match="binds tighter"):
        await alter(cluster, "old", filter='!key == "a"')
