"""Has the rows of Redis Streams."""

from functools import partial

from node.protocols.redis.server import COMMANDS
from tests.simulation.matrix import receivers
from tests.simulation.redis.harness import ErrorReply, WireClient
from tests.simulation.removals import table as t
from tests.simulation.removals.scenes import Queue, Subscription, Topic, UnroutedQueue, WaitingTopic
from tests.simulation.removals.table import Protection, Row, Table


class _Group(Subscription):
    """Is a consumer group of a stream that a Redis client has created."""

    async def create(self):
        await self.clients.redis.call("XGROUP", "CREATE", self.name, "queue", "0", "MKSTREAM")


class _Stream(_Group, Topic):
    """Has an entry as long as its group or a reader can get it."""


async def _words(scene, command):
    """Replaces KEY with the stream's key, @N with the id of message N, and SOON with a time."""
    entries = await scene.clients.redis.call("XRANGE", scene.name, "-", "+")
    soon_ms = scene.clients.node.clock.wall_ms() + 5_000
    values = {f"@{number}": entry_id for number, (entry_id, _) in enumerate(entries)}
    values |= {"KEY": scene.name, "OTHER": f"{scene.name}-other"}
    values |= {"SOON_S": soon_ms // 1_000, "SOON_MS": soon_ms}
    return [values.get(word, word) for word in command.split()]


def _connect(scene):
    return WireClient(scene.clients.node.redis, scene.clients.cluster.new_peer())


async def _call(command, scene):
    return await _connect(scene).call(*await _words(scene, command))


async def _count(command, scene):
    scene.announced["reply"] = await _call(command, scene)


async def _in_multi(command, scene):
    replies = await _connect(scene).multi(await _words(scene, command))
    for reply in replies if isinstance(replies, list) else [replies]:
        if isinstance(reply, ErrorReply):
            raise reply


async def _rename(command, scene):
    await _call(command, scene)
    scene.topic = f"{scene.name}-other"


def _row(command, removes=t.nothing, *, how=_call, on=(_Stream,), **options):
    words = command.lower().split()
    name = "|".join(words[:2]) if words[0] == "xgroup" else words[0]
    covers = f"{name} multi exec" if how is _in_multi else name
    return Row(covers, partial(how, command), removes, note=command, on=on, **options)


async def _read_two(scene):
    """Leaves the first two waiting messages pending with the consumer `worker`."""
    await _call("XREADGROUP GROUP queue worker COUNT 2 STREAMS KEY >", scene)


_ALL_KINDS = (_Stream, Topic, Queue)
_first_three = t.only(0, 1, 2)
_always = {"protection": Protection.ALWAYS_REFUSES}
_pending = partial(_row, on=(_Group,), prepare=_read_two)
_add_other = partial(_call, "XADD OTHER * value 99")


def _writes(_clients):
    commands = [one for top in COMMANDS.values() for one in (top, *top.subcommands.values())]
    return [one.name for one in commands if "write" in one.flags] + ["multi", "exec"]


REDIS = Table(
    "redis",
    _writes,
    [
        _row("DEL KEY", t.everything),
        _row("DEL KEY", on=(Topic, Queue), error="not created through Redis|another protocol"),
        _row("DEL KEY", t.everything, how=_in_multi),
        _row("UNLINK KEY", t.everything),
        _row("FLUSHDB", t.everything, needs_own_cluster=True),
        _row("FLUSHALL", t.everything, needs_own_cluster=True),
        _row("RENAME KEY OTHER", how=_rename, **_always),
        _row("RENAMENX KEY OTHER", how=_rename, **_always),
        _row("RENAME OTHER KEY", t.everything, prepare=_add_other),
        _row("RENAMENX OTHER KEY", prepare=_add_other, **_always),
        _row("EXPIRE KEY 0", t.everything),
        _row("EXPIRE KEY 5", t.everything),
        _row("EXPIRE KEY 5", t.everything, how=_in_multi),
        _row("PEXPIRE KEY 5000", t.everything),
        _row("EXPIREAT KEY SOON_S", t.everything),
        _row("PEXPIREAT KEY SOON_MS", t.everything),
        _row("PERSIST KEY"),
        _row("XTRIM KEY MAXLEN 5", _first_three, how=_count, on=_ALL_KINDS),
        _row("XTRIM KEY MAXLEN 0", t.backlog, how=_count, on=(UnroutedQueue,)),
        _row("XTRIM KEY MINID @3", _first_three, how=_count),
        _row("XTRIM KEY MAXLEN 0 ACKED", how=_count, **_always),
        _row("XDEL KEY @1 @3 @4", t.only(1, 3, 4), how=_count, on=_ALL_KINDS),
        _row("XDELEX KEY DELREF IDS 2 @1 @3", t.only(1, 3)),
        _row("XADD KEY * value 99", needs_space=True),
        _row("XADD KEY MAXLEN 6 * value 99", _first_three, on=_ALL_KINDS, needs_space=True),
        _row("XADD KEY MINID @3 * value 99", _first_three, how=_in_multi, needs_space=True),
        _row("XSETID KEY 9999999999999-0"),
        _row("XGROUP CREATE KEY late $"),
        _row("XGROUP CREATE KEY late $", t.everything, on=(WaitingTopic,)),
        _row("XGROUP DESTROY KEY queue", t.everything, on=(_Group, Queue)),
        _row("XGROUP SETID KEY queue $", t.backlog, on=(_Group, Queue)),
        _row("XGROUP SETID KEY queue @2", t.only(0, 1, 2, among=t.backlog), on=(_Group,)),
        _row("XGROUP SETID KEY queue 0", on=(_Group,)),
        _pending(
            "XGROUP DELCONSUMER KEY queue worker",
            t.oldest(2),
            how=_count,
            protection=Protection.ALLOWS,
        ),
        _row(
            "XACKDEL KEY queue IDS 1 @3",
            t.only(3),
            prepare=partial(_call, "XREADGROUP GROUP queue worker COUNT 4 STREAMS KEY >"),
        ),
        t.consuming("xreadgroup xack", receivers.Redis, on=(_Group, Queue)),
    ],
    {
        "It changes only who holds a pending entry.": """xclaim xautoclaim xnack
            xgroup|createconsumer""",
        "It concerns only the deduplication of later entries.": "xcfgset xidmprecord",
    },
    f": (ERR|EXECABORT) .*{t.PROTECTED}",
)
