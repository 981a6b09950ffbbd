"""Connects, publishes and subscribes with both versions of MQTT."""

from jepsen.clients.mqtt_packets import message
from tests.simulation.mqtt.client import MqttClient, MqttFailure
from tests.simulation.rights.channels import MQTT
from tests.simulation.rights.session import attempt

CHANNELS = MQTT


async def _connect(session, client_id="", version=5, **options):
    client = MqttClient(session.node.mqtt, session.new_peer(), version=version)
    session.adopt("mqtt", client, client.drop)
    await client.open(client_id, user=":token", password=session.token, **options)
    return client


def _open_client(session):
    client = session.clients.get("mqtt")
    return None if client is None or client.is_closed else client


async def command(session, draw):
    async with attempt(MqttFailure):
        client = _open_client(session)
        if draw.chance(0.2) or client is None:
            client = await _reconnect(session, draw)
        for _ in range(draw.randint(1, 3)):
            await draw.choice([_publish, _request, _subscribe, _subscribe])(client, draw)
    await session.world.channels.broadcast(MQTT)


async def _reconnect(session, draw):
    if (former := _open_client(session)) is not None:
        former.drop()
    client_id, version = draw.claimed() + draw.choice(["", ".online"]), draw.choice([4, 5, 5])
    options = {"clean_start": draw.chance(0.4), "session_expiry": draw.choice([0, 600])}
    if draw.chance(0.3):  # A will keeps the right that it had at first, so none is lent.
        options["will"] = message(draw.channel(with_lent=False), b"own", 1, draw.chance(0.5))
    return await _connect(session, client_id, version, **options)


async def _publish(client, draw):
    value = draw.choice([b"own", b"own", b""])
    await client.publish(draw.channel(), value, draw.randrange(3), retain=draw.chance(0.4))


async def _request(client, draw):
    await client.publish("lent/requests", b"own", response_topic=draw.reply_address())


async def _subscribe(client, draw):
    await client.subscribe("$share/g/" * draw.chance(0.2) + draw.topic_filter(), draw.randrange(3))


async def publish(session, name):
    async with attempt(MqttFailure):
        await (_open_client(session) or await _connect(session)).publish(name, b"own")


async def subscribe(session, name):
    await (await _connect(session)).subscribe(name)
