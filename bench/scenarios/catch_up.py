"""catch-up: a node is killed, its data are deleted, and it is started again: how long the others
take to fill it, and how long event loops stand still meanwhile. Both kinds of data that keep a loop
busy are there: many small records, and records of 1 MB."""

from __future__ import annotations

from time import perf_counter

from bench.filling import fill
from bench.health import whole
from bench.setup import Result, Setup
from quorumq import Client

PARTITIONS = 3
# Topic: records, bytes of each, of a batch at most. So much that a part is fetched as a checkpoint,
# and a part from the leaders' logs.
STORED = {
    "bench-catch-up-small": (500_000, 100, 100 * 104),
    "bench-catch-up-large": (300, 1_000_000, 256 << 10),
}


async def run(setup: Setup) -> Result:
    stored_bytes = 0
    async with setup.client() as client:
        for topic, (count, record_bytes, batch_bytes_max) in STORED.items():
            await client.admin.create_topic(
                topic, partitions=PARTITIONS, replication_factor=setup.replication_factor
            )
            records = round(count * setup.scale)
            await fill(
                client,
                topic,
                records=records,
                record_bytes=record_bytes,
                batch_bytes_max=batch_bytes_max,
            )
            stored_bytes += records * record_bytes
        *senders, receiver = sorted(node.node_id for node in (await client.admin.metadata()).nodes)
        for node_id in senders:  # what storing did to their loops is forgotten
            await _all_whole(client)
            await setup.cluster.kill(node_id)
            await setup.cluster.start(node_id)
            await setup.cluster.ready(node_id)
        await _all_whole(client)
        await begin_anew(setup, receiver)
        async with setup.measured() as usage:
            began = perf_counter()
            await _all_whole(client)
            seconds = perf_counter() - began
    return Result(
        seconds,
        {"mb_per_s": round(stored_bytes / seconds / 1e6, 1), **usage},
        {
            "stored_mb": round(stored_bytes / 1e6),
            "receiver": f"node-{receiver}",
            "partitions": PARTITIONS * len(STORED),
            "replication_factor": setup.replication_factor,
        },
    )


async def _all_whole(client: Client) -> None:
    for topic in STORED:
        await whole(client, topic)


async def begin_anew(setup: Setup, node_id: int) -> None:
    """Without data, and at once: it is removed first, else its place is kept for it for 30 s."""
    await setup.cluster.kill(node_id)
    async with setup.administrator() as client:  # one that has no connection to the node
        await client.admin.remove_node(node_id, force=True)
    await setup.cluster.wipe(node_id)
    await setup.cluster.start(node_id)
    await setup.cluster.ready(node_id)
