"""Sends the Redis commands that have keys or that list something."""

from node.log.redis_streams import index
from node.protocols.redis.entry_ids import format_id
from tests.simulation.redis.harness import WireClient
from tests.simulation.rights.session import attempt

# KEY, GROUP, IDS and REPLY are placeholders. The ids are real ones, because they can be guessed.
TEMPLATES = """
XADD KEY * value own; XADD KEY * reply-to REPLY; XADD KEY NOMKSTREAM MAXLEN 0 * value own
XLEN KEY; XRANGE KEY - +; XREVRANGE KEY + -; XREAD STREAMS KEY KEY 0 0
XREAD BLOCK 4000 STREAMS KEY $; XTRIM KEY MAXLEN 0; XDEL KEY IDS; XDELEX KEY ACKED IDS# IDS
XSETID KEY 9999999999999-0; XCFGSET KEY IDMP-MAXSIZE 10; XIDMPRECORD KEY p i 1-0
XINFO STREAM KEY; XINFO STREAM KEY FULL; XINFO GROUPS KEY; XINFO CONSUMERS KEY GROUP
XGROUP CREATE KEY GROUP 0 MKSTREAM; XGROUP SETID KEY GROUP 0; XGROUP DESTROY KEY GROUP
XGROUP CREATECONSUMER KEY GROUP c; XGROUP DELCONSUMER KEY GROUP c
XREADGROUP GROUP= GROUP c STREAMS KEY >; XREADGROUP GROUP= GROUP c STREAMS KEY 0
XREADGROUP GROUP= GROUP c BLOCK 4000 STREAMS KEY >; XREADGROUP GROUP= GROUP c CLAIM 0 STREAMS KEY >
XACK KEY GROUP IDS; XACKDEL KEY GROUP IDS# IDS; XNACK KEY GROUP FAIL IDS# IDS FORCE
XPENDING KEY GROUP - + 10; XCLAIM KEY GROUP c 0 IDS; XCLAIM KEY GROUP c 0 IDS FORCE
XAUTOCLAIM KEY GROUP c 0 0; EXISTS KEY KEY; TOUCH KEY; TYPE KEY; TTL KEY; PERSIST KEY
PTTL KEY; EXPIRETIME KEY; PEXPIRETIME KEY; PEXPIRE KEY 1; EXPIREAT KEY 1; PEXPIREAT KEY 1
EXPIRE KEY 0; DEL KEY; UNLINK KEY KEY; WATCH KEY; KEYS *; SCAN 0; RANDOMKEY; INFO; CLIENT LIST
RENAME KEY KEY; RENAMENX KEY KEY; PUBLISH KEY own; SPUBLISH KEY own; PUBSUB NUMSUB KEY
"""
_COMMANDS = [one.split() for line in TEMPLATES.splitlines() for one in line.split(";") if one]


def _ids(world):
    """Returns the last ids of the topic that has a subscription with a filter, and its first."""
    group_id = world.catalog.topic_by_name("default/lent.log").group_ids[0]
    store = world.cluster.leader(group_id).store
    offsets = range(store.machine.next_offset)
    return [format_id(index.id_at(store, offset)) for offset in (0, *offsets[1:][-8:])]


def _words(draw, key, group):
    words, ids = [], _ids(draw.world)
    for word in draw.choice(_COMMANDS):
        if word == "KEY":
            words.append(draw.name() if key in words else key)
        elif word == "REPLY":
            words.append(draw.reply_address())
        else:
            special = {"GROUP": [group], "GROUP=": ["GROUP"], "IDS": ids, "IDS#": ["IDS", len(ids)]}
            words += special.get(word, [word])
    return words


async def _client(session):
    client = session.clients.get("redis")
    if client is None or client.is_closed:
        client = WireClient(session.node.redis, session.new_peer())
        await client.call("AUTH", session.token)
        session.adopt("redis", client, client.close)
    return client


async def command(session, draw):
    client = await _client(session)
    key, group = ("lent.log", "eu") if draw.chance(0.3) else (draw.name(), draw.subscription())
    commands = [_words(draw, key, group) for _ in range(draw.randint(1, 3))]
    draw.has_random_answer = ["RANDOMKEY"] in commands
    if draw.chance(0.15):
        commands = [["MULTI"], *commands, ["EXEC"]]
    async with attempt(ConnectionError):
        await client.pipeline(*commands)


async def send(session, name, body):
    await (await _client(session)).send("XADD", name, "*", "value", body)


async def read(session, name):
    await (await _client(session)).send("XREADGROUP", "GROUP", "queue", "c", "STREAMS", name, ">")
