"""Reads everything that clients can see of streams, to compare a mirror's copy with its source.

`call` sends one command in RESP2, and returns its reply.
"""

_TIMES = (b"seen-time", b"active-time")
_TOLERANCE_MS = 500
# These describe the storage, or the ids of idempotent producers, which Redis does not reveal.
_IGNORED = (b"radix-tree", b"pids-", b"iids-")


class Time(int):
    """Equals a time that is near."""

    def __eq__(self, other):
        return abs(int(self) - int(other)) <= _TOLERANCE_MS

    __hash__ = None


def fields(reply):
    return dict(zip(reply[::2], reply[1::2], strict=True))


async def stream_states(call, pattern="*"):
    return {key: await stream_state(call, key) for key in await _stream_keys(call, pattern)}


async def _stream_keys(call, pattern):
    options = "MATCH", pattern, "COUNT", 1_000, "TYPE", "stream"
    cursor, keys = 0, []
    while cursor != b"0":
        cursor, page = await call("SCAN", cursor, *options)
        keys += page
    return sorted(keys)


async def stream_state(call, key):
    full = fields(await call("XINFO", "STREAM", key, "FULL", "COUNT", 0))
    state = {name: value for name, value in full.items() if not name.startswith(_IGNORED)}
    state[b"groups"] = [_group(fields(one)) for one in full[b"groups"]]
    state["summaries"] = [await call("XPENDING", key, one[b"name"]) for one in state[b"groups"]]
    state["group count"] = fields(await call("XINFO", "STREAM", key))[b"groups"]
    for command in ("XRANGE", key, "-", "+"), ("XLEN", key), ("PEXPIRETIME", key):
        state[command[0]] = await call(*command)
    return state


def _group(group):
    group[b"pending"] = [(id, owner, Time(ms), count) for id, owner, ms, count in group[b"pending"]]
    group[b"consumers"] = consumers = [fields(one) for one in group[b"consumers"]]
    for one in consumers:
        one.update({name: Time(one[name]) for name in _TIMES})
        one[b"pending"] = [(id, Time(ms), count) for id, ms, count in one[b"pending"]]
    return group


def assert_same_streams(copies, originals):
    assert list(copies) == list(originals)
    for key, original in originals.items():
        for name, value in original.items():
            assert copies[key][name] == value, (key, name)
