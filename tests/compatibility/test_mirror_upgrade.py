"""A standby of the current code takes over from a cluster of the previous release."""

from __future__ import annotations

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import Releases
from tests.integration.mirrors import is_promoted, until_mirror


async def test_a_queue_keeps_its_state_and_its_binding(release: Releases) -> None:
    async with (
        LocalCluster(1, environment=release("60ec274c").environment) as old,
        LocalCluster(1) as new,
        await connect(old.servers) as source,
        await connect(new.servers) as standby,
    ):
        await source.routing.declare_exchange("events", "fanout")
        await source.routing.declare_queue("jobs")
        await source.routing.bind("events", queue="jobs")
        queue = await source.routing.get_queue("jobs")
        for value in b"done", b"waiting":
            await source.routing.publish("events", value, dedup_id=value.decode())
        await standby.mirrors.create_mirror("dr", f"quorumq://{old.servers}")
        await until_mirror(standby, "dr", lambda one: any(p.next_offset for p in one.parts))
        (done,) = await source.pull(queue.topic, queue.subscription, wait_ms=5_000)
        await source.settle([done.receipt], "ack")
        await source.routing.publish("events", b"last")

        await standby.mirrors.promote_mirror("dr")
        await until_mirror(standby, "dr", is_promoted)
        for value in b"done", b"new":
            await standby.routing.publish("events", value, dedup_id=value.decode())
        pulled = await standby.pull(queue.topic, queue.subscription, 10, wait_ms=10_000)
        assert [one.record.value for one in pulled] == [b"waiting", b"last", b"new"]
