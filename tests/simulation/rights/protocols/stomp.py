"""Sends, subscribes and browses with STOMP frames."""

from tests.simulation.rights.session import attempt
from tests.simulation.stomp.client import StompClient, StompFailure


async def _client(session, client_id=None):
    client = session.clients.get("stomp")
    if client is None or client.is_closed or client.errors:
        client = StompClient(session.node.stomp, session.new_peer())
        await client.open(login="shop", passcode=session.token, client_id=client_id)
        session.adopt("stomp", client, client.drop)
    return client


def _header(destination):
    return destination.replace("queue://", "/queue/").replace("topic://", "/topic/")


def _address(draw):
    if draw.chance(0.2):
        return draw.choice(["/amq/queue/{}", "/exchange/{}/key"]).format(draw.name())
    return _header(draw.destination())


async def command(session, draw):
    async with attempt(StompFailure):
        action = draw.choice([_send, _send, _request, _subscribe, _subscribe, _manage])
        is_durable = action is _subscribe and draw.chance(0.3)
        client = await _client(session, draw.claimed() if is_durable else None)
        await (_durable if is_durable else action)(client, draw)


async def _send(client, draw):
    later = {"AMQ_SCHEDULED_DELAY": 50}, {"AMQ_SCHEDULED_PERIOD": 50, "AMQ_SCHEDULED_REPEAT": 1}
    headers, destination = draw.choice([{}, {}, *later]), _address(draw)
    transaction = "t" if draw.chance(0.3) else None
    if transaction:
        await client.call("BEGIN", transaction=transaction)
    await client.publish(destination, b"own", transaction=transaction, **headers)
    if transaction:
        await client.call("COMMIT", transaction=transaction)


async def _request(client, draw):
    await client.publish("/queue/lent.requests", b"own", reply_to=draw.reply_address())


async def _subscribe(client, draw):
    ack, browser = draw.choice(["auto", "client"]), draw.choice([None, None, "true"])
    await client.subscribe(_address(draw), ack, id=draw.random(), browser=browser)


async def _durable(client, draw):
    destination = _header(draw.destination().replace("queue://", "topic://"))
    await client.subscribe(destination, id=draw.random(), activemq={"subscriptionName": "d"})


async def _manage(client, draw):
    action = draw.choice(["BROWSE", "BROWSE", "REMOVE", "REMOVEALL"])
    await client.subscribe("/temp-queue/jobs", id=draw.random())
    await client.publish(
        "/topic/ActiveMQ.Scheduler.Management",
        b"",
        AMQ_SCHEDULER_ACTION=action,
        scheduledJobId=draw.claimed(needs_right=action != "REMOVE"),
        reply_to=draw.reply_address() if draw.chance(0.3) else "/temp-queue/jobs",
    )


async def send(session, name, body):
    async with attempt(StompFailure):
        await (await _client(session)).publish(f"/queue/{name}", body)


async def read(session, name):
    async with attempt(StompFailure):
        await (await _client(session)).subscribe(f"/queue/{name}")
