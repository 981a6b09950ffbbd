"""Sends AMQP's methods with random names and flags."""

from dataclasses import fields

from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties
from node.protocols.amqp.tables import encode_fields
from tests.simulation.amqp.client import AmqpClient, ClosedByServer
from tests.simulation.rights.session import attempt

_METHODS = (
    *(m.ExchangeDeclare, m.ExchangeDelete, m.ExchangeBind, m.ExchangeUnbind),
    *(m.QueueDeclare, m.QueueDeclare, m.QueueBind, m.QueueUnbind, m.QueuePurge, m.QueueDelete),
    *(m.BasicConsume, m.BasicGet),
)


def arguments(draw):
    choices = [
        {},
        {"alternate-exchange": draw.name()},
        {"x-dead-letter-exchange": draw.name(), "x-message-ttl": 0},
        {
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": draw.name(),
            "x-message-ttl": 0,
        },
        {"x-dead-letter-exchange": "", "x-message-ttl": 0},
    ]
    return draw.choices(choices, [4, 1, 1, 2, 1])[0]


def _method(draw):
    kind, values = draw.choice(_METHODS), {}
    for field in fields(kind):
        if field.name in ("queue", "exchange", "source", "destination"):
            values[field.name] = draw.name()
        elif field.type == "bool" and field.name != "nowait":
            values[field.name] = draw.chance(0.25)
    if kind in (m.QueueDeclare, m.ExchangeDeclare):
        values["arguments"] = arguments(draw)
    if kind is m.ExchangeDeclare:
        values["type"] = "fanout"
    return kind(**values)


async def _channel(session):
    """Returns a new channel, because a refusal closes the previous one."""
    client = session.clients.get("amqp")
    if client is None or client.control.closed:
        client = AmqpClient(session.node.amqp, session.new_peer())
        await client.open(password=session.token)
        session.adopt("amqp", client, client.drop)
    return await client.channel()


async def command(session, draw):
    channel = await _channel(session)
    async with attempt(ClosedByServer):
        if draw.chance(0.7):
            await channel.call(_method(draw))
            return
        values = {}
        if draw.chance(0.4):
            values[BasicProperty.REPLY_TO] = draw.reply_address().encode()
        if draw.chance(0.3):
            values[BasicProperty.HEADERS] = encode_fields(
                {draw.choice(["CC", "BCC"]): [draw.name()]}
            )
        exchange, key = draw.name() if draw.chance(0.3) else "", draw.name()
        is_transacted = draw.chance(0.3)
        await channel.call(m.TxSelect() if is_transacted else m.ConfirmSelect())
        properties = join_properties(values)
        channel.publish(key, b"own", exchange=exchange, properties=properties, mandatory=True)
        if is_transacted:
            await channel.call(m.TxCommit())


async def send(session, name, body):
    (await _channel(session)).publish(name, body)


async def read(session, name):
    async with attempt(ClosedByServer):
        await (await _channel(session)).consume(name, no_ack=True)
