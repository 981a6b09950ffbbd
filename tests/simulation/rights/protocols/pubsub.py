"""Sends the commands of Redis Pub/Sub. RESP3 allows them all on one connection."""

import asyncio

from tests.simulation.redis.harness import WireClient, encode_command
from tests.simulation.rights.channels import REDIS

CHANNELS = REDIS
_TEMPLATES = """
PUBLISH NAME own; SPUBLISH NAME own; SUBSCRIBE NAME; SUBSCRIBE NAME NAME; SSUBSCRIBE NAME
PSUBSCRIBE GLOB; PSUBSCRIBE GLOB GLOB; PUBSUB CHANNELS; PUBSUB CHANNELS GLOB; PUBSUB NUMPAT
PUBSUB SHARDCHANNELS; PUBSUB NUMSUB NAME; PUBSUB SHARDNUMSUB NAME; PUBLISH NAME own
"""
_COMMANDS = [one.split() for line in _TEMPLATES.splitlines() for one in line.split(";") if one]
_ANSWER_S = 0.1  # Replies cannot be awaited, because messages arrive between them.


async def _send(session, *commands):
    client = session.clients.get("pubsub")
    if client is None or client.is_closed:
        client = WireClient(session.node.redis, session.new_peer())
        await client.pipeline(["AUTH", session.token], ["HELLO", 3])
        session.adopt("pubsub", client, client.close)
    client.write(b"".join(encode_command(*one) for one in commands))
    await asyncio.sleep(_ANSWER_S)


async def command(session, draw):
    def glob():
        return (
            draw.topic_filter().replace("#", "*").replace("+", draw.choice(["*", "?*", "[a-z]*"]))
        )

    drawn = {"NAME": draw.channel, "GLOB": glob}
    commands = [
        [drawn[word]() if word in drawn else word for word in template]
        for template in draw.choices(_COMMANDS, k=draw.randint(1, 4))
    ]
    await _send(session, *([["MULTI"], *commands, ["EXEC"]] if draw.chance(0.15) else commands))
    await session.world.channels.broadcast(REDIS)


async def publish(session, name):
    await _send(session, ["PUBLISH", name, "own"])


async def subscribe(session, name):
    await _send(session, ["SUBSCRIBE", name])
