"""Sends the commands of ActiveMQ's JMS client."""

from node.protocols.activemq.openwire import commands as c
from tests.simulation.openwire.client import TEMPORARY_ADVISORIES, JmsClient, Thrown
from tests.simulation.rights.session import attempt


async def _client(session, **fields):
    client = session.clients.get("openwire")
    if client is None or client.is_closed:
        peer = session.new_peer()
        client = JmsClient(f"ID:host-1-1700000000000-1:{100_000 + peer[1]}")
        client.attach(session.node.openwire, peer)
        session.clients["openwire"] = client
        try:
            await client.open(user="shop", password=session.token, **fields)
        finally:
            session.adopt("openwire", client, client.disconnect)
    return client


def _wire(destination):
    scheme, _, name = destination.partition("://")
    return (c.WireTopic if scheme == "topic" else c.WireQueue)(name or destination)


async def command(session, draw):
    async with attempt(Thrown, ConnectionError):
        action = draw.choice([_send, _request, _consume, _durable, _change, _unsubscribe, _watch])
        fields = {"client_id": draw.claimed()} if action is _durable else {}
        await action(await _client(session, **fields), draw)


async def _send(client, draw):
    destination, transaction = _wire(draw.destination()), None
    if draw.chance(0.3):
        transaction, _ = client.begin()
    await client.send(destination, "own", transaction=transaction)
    if transaction is not None:
        await client.commit(transaction)


async def _request(client, draw):
    await client.send(c.WireQueue("lent.requests"), "own", reply_to=_wire(draw.reply_address()))


async def _consume(client, draw):
    await client.consume(_wire(draw.destination()), is_browser=draw.chance(0.3))


async def _durable(client, draw):
    destination = _wire(draw.destination().replace("queue://", "topic://"))
    await client.consume(destination, subscription_name="d")


async def _change(client, draw):
    change = draw.choice([c.DestinationChange.ADD, c.DestinationChange.REMOVE])
    await client.call(c.DestinationInfo(client.id, _wire(draw.destination()), change))


async def _unsubscribe(client, draw):
    client_id = draw.choice(["shop.one", f"bill.{draw.word}"])
    draw.is_foreign = True
    await client.call(c.RemoveSubscriptionInfo(client.id, "d", client_id))


async def _watch(client, _draw):
    await client.consume(TEMPORARY_ADVISORIES, session=-1)


async def send(session, name, body):
    async with attempt(Thrown):
        await (await _client(session)).send(c.WireQueue(name), body.decode())


async def read(session, name):
    async with attempt(Thrown):
        await (await _client(session)).consume(c.WireQueue(name))
