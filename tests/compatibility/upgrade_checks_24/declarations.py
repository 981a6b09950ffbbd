"""A queue and an exchange of the release record their arguments."""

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
    assert await recorded(client) == {ARGUMENTS}
