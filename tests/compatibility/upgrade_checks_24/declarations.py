"""A queue and an exchange of the release record their arguments, once no older node is left."""

from quorumq import connect

ARGUMENTS = '{"owner":"billing"}'


async def recorded(client):
    queue = await client.routing.declare_queue("owned", arguments_json=ARGUMENTS)
    exchange = await client.routing.declare_exchange("owned", arguments_json=ARGUMENTS)
    assert queue.queue.ready_messages == 1
    return {queue.queue.config.arguments_json, exchange.exchange.config.arguments_json}


async def check(cluster, client):
    await client.routing.declare_queue("owned")
    await client.routing.declare_exchange("owned")
    await client.send("owned", b"old")
    yield
    async with await connect(cluster.nodes[1].client_endpoint) as caller:
        assert await recorded(caller) == {""}
    yield
    assert await recorded(client) == {ARGUMENTS}
