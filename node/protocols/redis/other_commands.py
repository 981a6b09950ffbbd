"""Explains why a command of Redis is not available."""

from __future__ import annotations

from collections.abc import Sequence

from node.protocols.redis.handlers import CommandError
from node.protocols.redis.replies import quoted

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
