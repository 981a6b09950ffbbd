"""Defines a row of the command table, and finds a request's row or explains why it has none."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from node.protocols.redis.handlers import OPTIONS_MAX, CommandError, Reply, check_options
from node.protocols.redis.replies import quoted, status

ALL_KEYS = (1, -1)  # `Command.keys` if every argument is a key
KEYS_PER_COMMAND_MAX = 10_000  # A cluster has no more topics than this.
# These check their options themselves, because they also have any number of fields or ids.
_WITH_LISTS = ("xadd", "xdel", "xdelex", "xack", "xackdel", "xnack", "xclaim")
# A client that reconnects names all its channels in one command.
CHANNELS_PER_COMMAND_MAX = 100_000

# Redis commands that are refused with an explanation, by data type and then by reason.
_OTHER_TYPES = {
    "strings": """append decr decrby delex digest get getdel getex getrange getset incr incrby
        incrbyfloat increx lcs mget mset msetex msetnx psetex set setex setnx setrange strlen
        substr""",
    "hashes": """hdel hexists hexpire hexpireat hexpiretime hget hgetall hgetdel hgetex hincrby
        hincrbyfloat hkeys hlen hmget hmset hpersist hpexpire hpexpireat hpexpiretime hpttl
        hrandfield hscan hset hsetex hsetnx hstrlen httl hvals""",
    "lists": """blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush
        lpushx lrange lrem lset ltrim rpop rpoplpush rpush rpushx sort sort_ro""",
    "sets": """sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers
        smismember smove spop srandmember srem sscan sunion sunionstore""",
    "sorted sets": """bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zdiffstore zincrby zinter
        zintercard zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange
        zrangebylex zrangebyscore zrangestore zrank zrem zremrangebylex zremrangebyrank
        zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion
        zunionstore""",
    "arrays": """arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen
        armget armset arnext arop arring arscan arseek arset""",
    "bitmaps": "bitcount bitfield bitfield_ro bitop bitpos getbit setbit",
    "HyperLogLogs": "pfadd pfcount pfdebug pfmerge pfselftest",
    "geospatial indexes": """geoadd geodist geohash geopos georadius georadius_ro georadiusbymember
        georadiusbymember_ro geosearch geosearchstore""",
    "vector sets": """vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem
        vsetattr vsim""",
}
_REASONS = {
    **{f"quorumq stores only streams, not {kind}": names for kind, names in _OTHER_TYPES.items()},
    "quorumq runs no scripts": "eval eval_ro evalsha evalsha_ro fcall fcall_ro function script",
    "a stream cannot be copied or moved": "copy dump migrate move restore swapdb",
    "any node serves any stream, so connect without Sentinel": "sentinel",
    "manage the cluster with the quorumq command": """acl bgrewriteaof bgsave debug failover hotkeys
        latency memory module monitor object psync replconf replicaof save shutdown slaveof slowlog
        sync""",
}
_BY_NAME = {name.encode(): reason for reason, names in _REASONS.items() for name in names.split()}
_CLUSTER_COMMANDS = (b"asking", b"cluster", b"readonly", b"readwrite")


class Command:
    """Describes a command as COMMAND INFO does.

    `arity` counts the name, and is a minimum if it is negative. `keys` are the positions of the
    first and the last key. A subcommand is named like `xinfo|stream`. A handler receives the
    arguments after the command's name. One that never waits is a plain function.
    """

    def __init__(
        self,
        name: str,
        arity: int,
        handler: Callable[[Any, Any], Any] | None,
        flags: str = "",
        keys: tuple[int, int] = (0, 0),
        subcommands: Iterable[Command] = (),
    ) -> None:
        self.name = name
        self.arity = arity
        self.handler = handler
        self.keys = keys
        self.flags = flags.split()
        self.label = name.upper().replace("|", " ")
        self.is_local = not inspect.iscoroutinefunction(handler)  # The handler never waits.
        self.uses_keys = "write" in self.flags or "readonly" in self.flags
        self.needs_login = "no_auth" not in self.flags
        self.is_blocking = "blocking" in self.flags
        self.subcommands = {sub.name.partition("|")[2].encode(): sub for sub in subcommands}
        if self.subcommands:
            self.subcommands[b"help"] = Command(f"{name}|help", 2, self._help)

    def keys_of(self, request: Sequence[bytes]) -> Sequence[bytes]:
        if "movablekeys" in self.flags:  # XREAD and XREADGROUP end with `STREAMS key... id...`.
            # The group or the consumer could itself be named "streams".
            start = 4 if request[1].lower() == b"group" else 1
            keywords = (n for n in range(start, len(request)) if request[n].lower() == b"streams")
            first = next(keywords, len(request)) + 1
            key_count = (len(request) - first) // 2
            return request[first : first + key_count]
        first, last = self.keys
        if not first:
            return ()
        return request[first:] if last == -1 else request[first : last + 1]

    def _help(self, _session: object, _args: object) -> Reply:
        lines = [f"{self.label} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
        return [status(line) for line in lines + [n.decode().upper() for n in self.subcommands]]


def find_command(table: Mapping[bytes, Command], request: Sequence[bytes]) -> Command:
    """Raises CommandError if there is no such command, or if it takes other arguments."""
    # The slices keep a huge argument from being copied. No name is that long.
    command = table.get(request[0]) or table.get(request[0][:64].upper())
    if command is None:
        raise refusal_of(request)
    if command.subcommands and len(request) > 1:
        if (subcommand := command.subcommands.get(request[1][:64].lower())) is None:
            name = quoted(request[1])
            raise CommandError(f"ERR unknown subcommand '{name}'. Try {command.label} HELP.")
        command = subcommand
    is_variadic = command.arity < 0
    if len(request) != command.arity and not (is_variadic and len(request) >= -command.arity):
        raise wrong_arity(command.name)
    if len(request) > OPTIONS_MAX and command.name not in _WITH_LISTS:
        _check_long_request(command, len(request) - 1)
    return command


def _check_long_request(command: Command, argument_count: int) -> None:
    if command.name.endswith("subscribe"):
        if argument_count > CHANNELS_PER_COMMAND_MAX:
            text = f"ERR a command may name {CHANNELS_PER_COMMAND_MAX} channels at most"
            raise CommandError(text)
    elif command.keys != ALL_KEYS:
        check_options(argument_count)
    elif argument_count > KEYS_PER_COMMAND_MAX:
        raise CommandError(f"ERR a command may name {KEYS_PER_COMMAND_MAX} keys at most")


def wrong_arity(name: str) -> CommandError:
    return CommandError(f"ERR wrong number of arguments for '{name}' command")


def refusal_of(request: Sequence[bytes]) -> CommandError:
    """Returns the error for a request that is not in the command table."""
    name = request[0][:128].lower()
    if name in _CLUSTER_COMMANDS:  # Clients recognize a standalone server by this text.
        return CommandError("ERR This instance has cluster support disabled")
    if reason := _BY_NAME.get(name):
        return CommandError(f"ERR unsupported command '{quoted(request[0])}': {reason}")
    shown = ""
    for argument in request[1:64]:
        if len(shown) < 128:
            shown += f"'{quoted(argument, 128 - len(shown))}' "
    ending = f", with args beginning with: {shown}" if shown else ""
    return CommandError(f"ERR unknown command '{quoted(request[0])}'{ending}")
