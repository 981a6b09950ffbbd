"""Attaches AMQP 1.0 links to random addresses, and sends management requests."""

from urllib.parse import quote

from node.protocols.amqp10 import performatives as p
from tests.simulation.amqp10.client import Amqp10Client, Ended
from tests.simulation.amqp10.management import Management
from tests.simulation.rights.protocols.amqp import arguments
from tests.simulation.rights.session import attempt


def _path(kind, name):
    return f"/{kind}/{quote(name, safe='')}"


def _address(draw, name):
    exchange = _path("exchanges", name)
    return draw.choice([_path("queues", name)] * 3 + [exchange, name, f"topic://{name}"])


async def _begin(session):
    """Returns a new AMQP session, because a refusal may end the previous one."""
    client = session.clients.get("amqp10")
    if client is None or client.ended:
        client = Amqp10Client(session.node.amqp, session.new_peer())
        await client.open(user=":token", password=session.token)
        session.adopt("amqp10", client, client.drop)
    return await client.session()


async def _publish(own, draw):
    address = _address(draw, draw.name())
    parts = {"to": address}
    if draw.chance(0.4):
        parts["reply_to"] = _address(draw, draw.reply_address())
    if draw.chance(0.3):
        parts["annotations"] = {"x-cc": [draw.name()]}
    await (await own.sender(None if draw.chance(0.3) else address)).send(b"own", **parts)


async def _receive(own, draw):
    mode = "copy" if draw.chance(0.2) else None
    await own.receiver(p.Source(address=_address(draw, draw.name()), distribution_mode=mode), 10)


async def _manage(own, draw):
    queue, exchange = _path("queues", draw.name()), _path("exchanges", draw.name())
    binding = {"source": draw.name(), "destination_queue": draw.name(), "binding_key": "#"}
    method, path, body = draw.choice(
        [
            ("GET", queue, None),
            ("PUT", queue, {"arguments": arguments(draw)}),
            ("DELETE", queue, None),
            ("DELETE", f"{queue}/messages", None),
            ("PUT", exchange, {"type": "fanout", "arguments": arguments(draw)}),
            ("DELETE", exchange, None),
            ("POST", "/bindings", {**binding, "arguments": {}}),
        ]
    )
    await (await Management.on(own)).call(method, path, body)
    await own.end()


async def command(session, draw):
    own = await _begin(session)
    async with attempt(Ended):
        await draw.choice([_publish, _receive, _manage])(own, draw)


async def send(session, name, body):
    async with attempt(Ended):
        await (await (await _begin(session)).sender(_path("queues", name))).send(body)


async def read(session, name):
    async with attempt(Ended):
        own = await _begin(session)
        await own.receiver(_path("queues", name), 1_000, snd_settle_mode=p.SENDS_SETTLED)
