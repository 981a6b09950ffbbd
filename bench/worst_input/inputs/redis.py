"""Inputs for the Redis port."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import grpc

from bench.worst_input.probed_node import ProbedNode
from quorumq.v1.messaging_pb2 import ProduceRequest
from quorumq.v1.messaging_pb2_grpc import MessagingServiceStub
from quorumq.v1.records_pb2 import Record, RecordBatch, RecordList

Word = bytes | str | int

_ARGUMENTS = (1 << 20) - 10
_RECORD_BYTES = (16 << 20) - 1_000
_LINE_BYTES = (64 << 10) - 10
_IDS = 100_000
_END = b"end of the replies"


def _command(*words: Word) -> bytes:
    parts = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(parts) + b"".join([b"$%d\r\n%b\r\n" % (len(p), p) for p in parts])


async def _send(node: ProbedNode, *commands: bytes, expected: bytes = b"") -> str:
    """The replies must contain `expected`, and no error unless that is one."""
    reader, writer = await node.connect("redis")
    writer.write(b"".join(commands) + _command(_END))  # The error repeats the unknown command.
    received = bytearray()
    while _END not in received[-200:]:
        chunk = await reader.read(1 << 20)
        assert chunk, received[-300:]
        received += chunk
    writer.close()
    replies = b"\r\n" + received[: received.rindex(b"-ERR")]
    assert expected in replies, replies[:300]
    error_at = replies.find(b"\r\n-")
    assert expected.startswith(b"-") or error_at < 0, replies[error_at : error_at + 300]
    return f"{len(replies)} bytes: {bytes(replies[2:60])!r}"


async def _large_topic(node: ProbedNode, name: str) -> None:
    async with node.client() as client:
        await client.admin.create_topic(name, record_bytes_max=16 << 20, batch_bytes_max=16 << 20)


async def _produce(node: ProbedNode, topic: str, records: list[Record]) -> None:
    batch = RecordBatch(record_count=len(records), records=RecordList(records=records))
    options = (("grpc.enable_http_proxy", 0),)
    async with grpc.aio.insecure_channel(node.endpoint("grpc"), options) as channel:
        request = ProduceRequest(topic=topic, partition=0, batch=batch)
        await MessagingServiceStub(channel).Produce(request)


async def _fill(
    node: ProbedNode, key: str, count: int = _IDS, *, groups: int = 1, consumer: str = "c"
) -> None:
    """Adds the entries 1 to `count`, which are pending in the group `g0`."""
    await _send(
        node,
        *(_command("XGROUP", "CREATE", key, f"g{n}", 0, "MKSTREAM") for n in range(groups)),
        *(_command("XADD", key, n + 1, "f", "v") for n in range(count)),
        _command("XREADGROUP", "GROUP", "g0", consumer, "STREAMS", key, ">") * -(-count // 10_000),
    )


def _ids(numbers: Iterable[int]) -> list[Word]:
    return [f"{number + 1}-0" for number in numbers]


async def empty_lines_before_login(node: ProbedNode) -> str:
    return await _send(node, b"\n" * 1_000_000, b"*0\r\n" * 250_000)


async def inline_words_before_login(node: ProbedNode) -> str:
    lines = (b"PING " + word * (_LINE_BYTES // len(word)) for word in (b"a ", b'"" ', b"'' "))
    escapes = b'PING "' + b"\\n" * (_LINE_BYTES // 2) + b'"'
    return await _send(node, b"\n".join([*lines, escapes, b""]) * 10, expected=b"-NOAUTH")


async def most_arguments(node: ProbedNode) -> str:
    words = [b"ab"] * _ARGUMENTS
    names = ("PING", "EXISTS", "UNKNOWN")
    return await _send(node, *(_command(name, *words) for name in names), expected=b"-ERR")


async def repeated_options(node: ProbedNode) -> str:
    await _fill(node, "options", 1)
    commands = [
        _command(*head.split(), *option.split() * (count // len(option.split())), *tail.split())
        for count in (4_000, _ARGUMENTS)
        for head, option, tail in (
            ("XREADGROUP GROUP g0 c", "NOACK", "STREAMS options >"),
            ("XADD options", "NOMKSTREAM", "* f v"),
            ("XTRIM options MAXLEN ~ 9", "LIMIT 1", ""),
            ("XCLAIM options g0 c 0 1", "FORCE", ""),
            ("XNACK options g0 FAIL IDS 1 1", "FORCE", ""),
            ("XDELEX options", "IDS 1 9", ""),
            ("COMMAND GETKEYS XREAD", "x", ""),
            ("CLIENT LIST ID", "1", ""),
        )
    ]
    return await _send(node, *commands, expected=b"-ERR")


async def largest_argument(node: ProbedNode) -> str:
    word = b"a" * ((32 << 20) - 100)
    heads = ("ECHO", "CLIENT SETNAME", "XLEN", "XADD large * f", "XACK a b", "XPENDING a b - + 1")
    commands = [_command(*head.split(), word) for head in heads]
    commands.append(_command("XADD", "large", "IDMP", word, "i", "*", "f", "v"))
    return await _send(node, *commands, expected=b"-ERR")


async def costly_replies(node: ProbedNode) -> str:
    patterns = [b"[%da-z]" % number * 125 for number in range(630)]
    configs = [_command("CONFIG", "GET", *patterns[at::10]) for at in range(10)]
    infos = _command("COMMAND", "INFO", *["client"] * 999)
    return await _send(node, _command("COMMAND") * 1_000, infos * 20, *configs)


async def patterns(node: ProbedNode) -> str:
    keys = [b"a" * 1_020 + b"%d" % number for number in range(300)]
    await _send(node, *(_command("XADD", key, "*", "f", "v") for key in keys))
    globs = (b"*" + b"?" * 500 + b"b*", b"*a" * 511 + b"b", b"*" + b"[^b]" * 250 + b"b")
    return await _send(node, *(_command("KEYS", glob) for glob in globs), _command("INFO") * 200)


async def many_keys(node: ProbedNode) -> str:
    keys = [b"%d" % number + b"\xc3\xa4" * 100 + b"#1" for number in range(10_000)]
    reads = _command("XREAD", "BLOCK", 1, "STREAMS", *keys[:1_000], *[0] * 1_000)
    return await _send(node, _command("EXISTS", *keys), _command("DEL", *keys), reads)


async def many_groups_in_one_read(node: ProbedNode) -> str:
    await _fill(node, "ä" * 100, 1)
    streams = [*["ä" * 100] * 1_000, *[">"] * 1_000]
    return await _send(node, _command("XREADGROUP", "GROUP", "g0", "c", "STREAMS", *streams))


async def many_fields(node: ProbedNode) -> str:
    await _large_topic(node, "fields")
    commands = [
        _command("XADD", "fields", *options, "*", *[field] * (_ARGUMENTS - 10))
        for field, options in ((b"ab", ()), (b"\n", ()), (b"\xff", ("IDMPAUTO", "p")))
    ]
    reads = _command("XRANGE", "fields", "-", "+"), _command("XINFO", "STREAM", "fields")
    return await _send(node, *commands, *reads)


async def escaped_value(node: ProbedNode) -> str:
    await _large_topic(node, "escaped")
    values = (bytes(_RECORD_BYTES), b'"' * (_RECORD_BYTES // 2), "ä\n".encode() * 4_000_000)
    adds = [_command("XADD", "escaped", n + 1, "f", value) for n, value in enumerate(values)]
    await _send(node, *adds, *(_command("XRANGE", "escaped", n, n) for n in (1, 2, 3)))
    await _send(node, _command("XINFO", "STREAM", "escaped"))
    await _fill(node, "escaped", 0)
    return await _send(node, _command("XREADGROUP", "GROUP", "g0", "c", "STREAMS", "escaped", ">"))


async def pipelined_wide_entries(node: ProbedNode) -> str:
    add = _command("XADD", "wide", "*", "value", "", *[b"a"] * 1_000)
    group = _command("XGROUP", "CREATE", "wide", "g", 0)
    read = _command("XREADGROUP", "GROUP", "g", "c", "STREAMS", "wide", ">")
    return await _send(node, add * 2_000, _command("XRANGE", "wide", "-", "+"), group, read)


async def records_of_other_protocols(node: ProbedNode) -> str:
    await _large_topic(node, "foreign")
    for form, value in (
        (b"J", b'["\\n",' + b"[]," * (_RECORD_BYTES // 3) + b"0]"),
        (b"J", b'"' * _RECORD_BYTES),
        (b"L" + (b"x" + bytes(8)) * (_RECORD_BYTES // 9), b""),
    ):
        await _produce(node, "foreign", [Record(value=value, protocol_data=b"\x04" + form)])
        await _send(node, _command("XREVRANGE", "foreign", "+", "-", "COUNT", 1))
    return "read"


async def many_ids(node: ProbedNode) -> str:
    await _fill(node, "ids")
    ids = _ids(n * 7_919 % _IDS for n in range(_IDS))
    return await _send(
        node,
        _command("XCLAIM", "ids", "g0", "d", 0, *ids, "FORCE"),
        _command("XAUTOCLAIM", "ids", "g0", "e", 0, 0, "COUNT", 1 << 40),
        _command("XREADGROUP", "GROUP", "g0", "e", "STREAMS", "ids", 0),
        _command("XNACK", "ids", "g0", "FAIL", "IDS", _IDS, *ids),
        _command("XREADGROUP", "GROUP", "g0", "f", "CLAIM", 0, "STREAMS", "ids", ">"),
        _command("XACK", "ids", "g0", *ids[::2]),
        _command("XACKDEL", "ids", "g0", "IDS", _IDS, *ids),
        _command("XDEL", "ids", *ids, *_ids(range(_IDS, _ARGUMENTS))),
    )


async def long_listings(node: ProbedNode) -> str:
    await _fill(node, "listed", consumer="c" * 1_000)
    names = (b"%d" % number + b"c" * 990 for number in range(10_500))  # The last replace others.
    creations = [_command("XGROUP", "CREATECONSUMER", "listed", "g0", name) for name in names]
    # One connection would need a Raft round for each.
    await asyncio.gather(*(_send(node, *creations[at::50]) for at in range(50)))
    await _send(node, _command("XPENDING", "listed", "g0", "-", "+", _IDS))
    await _send(node, _command("XINFO", "CONSUMERS", "listed", "g0"))
    return await _send(
        node,
        _command("XINFO", "STREAM", "listed", "FULL", "COUNT", 0),
        _command("XGROUP", "SETID", "listed", "g0", 50_000),
        _command("XTRIM", "listed", "MAXLEN", 0, "DELREF"),
    )


async def deletions_with_many_groups(node: ProbedNode) -> str:
    await _fill(node, "grouped", 2_000, groups=200)
    ids = _ids(range(0, 2_000, 2))
    return await _send(
        node,
        *(_command("XGROUP", "SETID", "grouped", f"g{n}", 1_999) for n in range(1, 200)),
        _command("XACKDEL", "grouped", "g0", "ACKED", "IDS", 500, *ids[:500]),
        _command("XDELEX", "grouped", "DELREF", "IDS", 500, *ids[500:]),
        _command("XTRIM", "grouped", "MAXLEN", 0, "ACKED"),
        _command("XINFO", "GROUPS", "grouped"),
        *(
            _command("XADD", "grouped", "MAXLEN", 999 - n, "ACKED", "*", "f", "v")
            for n in range(99)
        ),
        _command("XTRIM", "grouped", "MAXLEN", 0, "DELREF"),
    )


async def entries_in_batches_of_their_own(node: ProbedNode) -> str:
    reader, writer = await node.connect("redis")
    for number in range(3_000):
        writer.write(_command("XADD", "single", number + 1, "f", "v"))
        await reader.readuntil(b"-0\r\n")
    ids = _ids(n * 7_919 % 3_000 for n in range(3_000))
    return await _send(
        node,
        _command("XGROUP", "CREATE", "single", "g", 0),
        _command("XREADGROUP", "GROUP", "g", "c", "STREAMS", "single", ">"),
        _command("XCLAIM", "single", "g", "d", 0, *ids, "FORCE"),
        _command("XDEL", "single", *ids),
    )


async def ids_in_large_batches(node: ProbedNode) -> str:
    await _large_topic(node, "batched")
    for _ in range(2):
        await _produce(node, "batched", [Record(value=b"")] * 100_000)
    reader, writer = await node.connect("redis")
    ids = []
    for command in (("XRANGE", "batched", "-", "+"), ("XREVRANGE", "batched", "+", "-")):
        writer.write(_command(*command, "COUNT", 500))
        ids.append([(await reader.readuntil(b"value")).split()[-4] for _ in range(500)])
    alternating = [one for pair in zip(*ids, strict=True) for one in pair]
    return await _send(
        node,
        _command("XGROUP", "CREATE", "batched", "g", 0),
        _command("XCLAIM", "batched", "g", "c", 0, *alternating, "FORCE"),
        _command("XDEL", "batched", *alternating),
        expected=b":1000\r\n",
    )


async def largest_transactions(node: ProbedNode) -> str:
    await _fill(node, "input")
    ids, multi, exec_ = _ids(range(_IDS)), _command("MULTI"), _command("EXEC")
    return await _send(
        node,
        *(multi, _command("XADD", "output", "*", "f", "v") * _IDS, exec_),
        *(multi, _command("XACK", "input", "g0", *ids[::2]), exec_),
        *(multi, *(_command("XACK", "input", "g0", one) for one in ids[1:20_000:2]), exec_),
        *(multi, _command("PING") * _IDS, exec_),
        *(multi, _command("COMMAND") * 1_000, exec_),
    )


async def most_channels(node: ProbedNode) -> str:
    return await _send(
        node,
        _command("HELLO", 3),
        _command("SUBSCRIBE", *range(_IDS)),
        _command("PUBSUB", "CHANNELS", "*?" * 500),
        _command("PUBSUB", "CHANNELS"),
        _command("UNSUBSCRIBE"),
        _command("SSUBSCRIBE", *range(_IDS)),
        _command("RESET"),
        expected=b"+RESET",
    )


async def costliest_channel_patterns(node: ProbedNode) -> str:
    patterns = (f"*{'a' * 500}{number}*" for number in range(300))
    return await _send(
        node,
        _command("HELLO", 3),
        _command("PSUBSCRIBE", *patterns, *(f"*{'?' * n}" for n in range(200))),
        _command("PUBLISH", "a" * 1_024, bytes(100_000)) * 2,
        _command("PUNSUBSCRIBE"),
        expected=b":200\r\n",
    )


async def most_publishes(node: ProbedNode) -> str:
    publishes = _command("PUBLISH", "a", "") * _IDS
    largest = _command("PUBLISH", "a", bytes(8 << 20))
    return await _send(node, publishes, _command("MULTI"), publishes, _command("EXEC"), largest)
