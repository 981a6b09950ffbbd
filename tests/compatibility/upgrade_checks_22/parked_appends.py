"""Queues that the release has saved get copies and single messages, and keep their limits."""

from quorumq import connect

NAMES = [f"copied-{number}" for number in range(20)]


async def check(cluster, client):
    async def publish(value):
        async with await connect(cluster.nodes[1].client_endpoint) as caller:
            await caller.routing.publish("copied", value)

    await client.routing.declare_exchange("copied", "fanout")
    for number, name in enumerate(NAMES):
        await client.routing.declare_queue(name, placement="shared", length_max=2 + number)
        await client.routing.bind("copied", queue=name)
    await publish(b"first")
    await publish(b"second")
    yield
    await publish(b"new")
    for number, name in enumerate(NAMES[:4]):
        await client.send(name, b"alone")
        expected = [b"first", b"second", b"new", b"alone"][-2 - number :]
        await client.routing.get_queue(name)  # It waits for the evictions.
        values = []
        while len(values) < len(expected):
            pulled = await client.pull(name, "queue", 10, wait_ms=10_000)
            assert pulled
            values += [one.record.value for one in pulled]
        assert values == expected
