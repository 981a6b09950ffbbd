"""Implements the commands with which clients and health checks inspect the server."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from cluster.addresses import split_host_port
from node.api.topics.topology import REPLICATION_FACTOR
from node.base.filters.globs import compile_pattern
from node.base.work.steps import mapped
from node.protocols.redis.command import Command, find_command
from node.protocols.redis.connection_commands import REDIS_VERSION
from node.protocols.redis.handlers import SYNTAX, CommandError, Reply, parse_integer
from node.protocols.redis.key_listing import count_keys
from node.protocols.redis.parser import COMMAND_BYTES_MAX
from node.protocols.redis.replies import Members, Text, status
from node.protocols.redis.session import DATABASES, ClientSession

_PATTERNS_MAX = 64
_ALL_SECTIONS = {b"all", b"default", b"everything"}
_CATEGORY_FLAGS = ("readonly", "write", "fast", "blocking", "pubsub")  # The first is `@read`.


async def _info(session: ClientSession, args: Sequence[bytes]) -> Reply:
    """Needs no other node, because some clients send it on every new connection."""
    wanted = {name.lower() for name in args} or _ALL_SECTIONS
    parts = []
    for title, section in _SECTIONS.items():
        if title.lower().encode() in wanted or wanted & _ALL_SECTIONS:
            rows = await _keyspace(session) if section is None else section(session)
            parts.append(f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in rows))
    return Text("\r\n".join(parts))


def _server(session: ClientSession) -> Iterable[tuple[str, object]]:
    node = session.node
    uptime_s = max(0, node.wall_ms() - session.shared.since_ms) // 1000
    yield "redis_version", REDIS_VERSION
    yield "redis_mode", "standalone"
    yield "quorumq_version", node.version
    yield "quorumq_node_id", node.config.machine_id
    yield "arch_bits", 64
    yield "tcp_port", _port(session)
    yield "uptime_in_seconds", uptime_s
    yield "uptime_in_days", uptime_s // 86_400


def _clients(session: ClientSession) -> Iterator[tuple[str, object]]:
    sessions = session.shared.sessions
    yield "connected_clients", len(sessions)
    yield "blocked_clients", sum(one.is_blocked for one in sessions)
    yield "pubsub_clients", sum(one.is_subscribed for one in sessions)
    yield "maxclients", session.node.config.redis_connections_max


def _stats(session: ClientSession) -> Iterator[tuple[str, object]]:
    counted = session.client.server.counted
    yield "total_commands_processed", sum(counted.requests.values())
    yield "total_error_replies", sum(counted.errors.values())


async def _keyspace(session: ClientSession) -> Iterable[tuple[str, object]]:
    context = session.new_context()
    rows = []
    for database in range(DATABASES):
        namespace = session.namespace_of(database)
        is_quick = context.may_list_all() or not session.keys.uncounted(namespace)
        if is_quick and (keys := await count_keys(session, namespace, context)):
            rows.append((f"db{database}", f"keys={keys},expires=0,avg_ttl=0"))
    return rows


_SECTIONS: dict[str, Callable[[ClientSession], Iterable[tuple[str, object]]] | None] = {
    "Server": _server,
    "Clients": _clients,
    "Memory": lambda _: (("maxmemory", 0), ("maxmemory_policy", "noeviction")),
    "Persistence": lambda _: (("loading", 0), ("async_loading", 0), ("aof_enabled", 1)),
    "Stats": _stats,
    "Replication": lambda _: (("role", "master"), ("connected_slaves", 0)),
    "Modules": lambda _: (),
    "Cluster": lambda _: (("cluster_enabled", 0),),
    "Keyspace": None,  # `_info` awaits `_keyspace` instead.
}


def _port(session: ClientSession) -> str:
    _, port = split_host_port(session.node.config.redis_listen)
    return port or "0"


async def _config_get(session: ClientSession, args: Sequence[bytes]) -> Reply:
    if len(args) > _PATTERNS_MAX:
        raise CommandError(f"ERR CONFIG GET takes {_PATTERNS_MAX} patterns at most")
    settings = {
        "appendfsync": "always",
        "appendonly": "yes",
        "cluster-enabled": "no",
        "databases": DATABASES,
        "maxclients": session.node.config.redis_connections_max,
        "maxmemory": 0,
        "maxmemory-policy": "noeviction",
        "notify-keyspace-events": "",
        "port": _port(session),
        "proto-max-bulk-len": COMMAND_BYTES_MAX,
        "replica-read-only": "yes",
        "save": "",
        "slave-read-only": "yes",
        "timeout": 0,
    }
    texts = [pattern.lower() for pattern in args[1:]]
    compiling = mapped(compile_pattern, texts)
    patterns = await session.api.work.run(compiling)
    names = (name for name in settings if any(one.fullmatch(name.encode()) for one in patterns))
    return {name: str(settings[name]) for name in names}


def _config_set(_session: ClientSession, _args: Sequence[bytes]) -> Reply:
    raise CommandError("ERR unsupported command 'CONFIG SET': use the settings of the node")


def _time(session: ClientSession, _args: Sequence[bytes]) -> Reply:
    seconds, ms = divmod(session.node.wall_ms(), 1000)
    return [str(seconds), str(ms * 1000)]


def _wait(session: ClientSession, args: Sequence[bytes]) -> int:
    """Returns the followers that a majority includes, because every write has waited for them."""
    parse_integer(args[0])
    if parse_integer(args[1], "ERR timeout is not an integer or out of range") < 0:
        raise CommandError("ERR timeout is negative")
    default = min(REPLICATION_FACTOR, len(session.api.admin.topology.active_nodes()))
    factors = (writer.topic.replication_factor for writer in session.writers.values())
    return min(factors, default=default) // 2


def _waitaof(session: ClientSession, args: Sequence[bytes]) -> Reply:
    if parse_integer(args[0]) not in (0, 1):
        raise CommandError("ERR value is out of range, value must between 0 and 1")
    if parse_integer(args[1], "ERR value is out of range, must be positive") < 0:
        raise CommandError("ERR value is out of range, must be positive")
    return [1, _wait(session, args[1:])]


def _described(command: Command) -> Reply:
    """Returns the command's entry in the reply to COMMAND INFO."""
    first_key, last_key = command.keys
    flags = [flag for flag in _CATEGORY_FLAGS if flag in command.flags]
    categories = ["@" + flag.removesuffix("only") for flag in flags]
    if command.name.startswith("x"):
        categories.append("@stream")
    return [
        command.name,
        command.arity,
        Members(map(status, command.flags)),
        first_key,
        last_key,
        min(first_key, 1),  # the step between keys
        Members(map(status, categories)),
        Members(),  # tips
        Members(),  # key specifications
        [_described(subcommand) for subcommand in command.subcommands.values()],
    ]


def _by_name(session: ClientSession) -> dict[bytes, Command]:
    commands = session.shared.table.values()
    return {
        command.name.encode(): command
        for top in commands
        for command in (top, *top.subcommands.values())
    }


async def _command_info(session: ClientSession, args: Sequence[bytes]) -> Reply:
    by_name = _by_name(session)
    if len(args) > 1_000:
        raise CommandError("ERR COMMAND INFO takes 1000 names at most")
    requested = [by_name.get(name.lower()) for name in args[1:]] or session.shared.table.values()
    return await session.api.work.run(
        mapped(lambda command: command and _described(command), requested)
    )


async def _command_list(session: ClientSession, args: Sequence[bytes]) -> Reply:
    if args[1:] and [word.lower() for word in args[1:-1]] != [b"filterby", b"pattern"]:
        raise CommandError(SYNTAX)
    pattern = compile_pattern(args[-1].lower() if args[1:] else b"*")
    return [name for name in _by_name(session) if pattern.fullmatch(name)]


def _command_keys(session: ClientSession, args: Sequence[bytes]) -> Reply:
    try:
        keys = find_command(session.shared.table, args[1:]).keys_of(args[1:])
    except CommandError as error:
        if "wrong number" in str(error):
            raise CommandError("ERR Invalid number of arguments specified for command") from None
        raise CommandError("ERR Invalid command specified") from None
    if not keys:
        raise CommandError("ERR The command has no key arguments")
    return keys


_COMMAND = (
    Command("command|count", 2, lambda session, _args: len(session.shared.table)),
    Command("command|getkeys", -3, _command_keys),
    Command("command|info", -2, _command_info),
    Command("command|list", -2, _command_list),
)
_CONFIG = (Command("config|get", -3, _config_get), Command("config|set", -4, _config_set))
# Without COMMAND DOCS, redis-cli takes its hints from the help that it has built in.
COMMANDS = (
    Command("info", -1, _info),
    Command("command", -1, _command_info, subcommands=_COMMAND),
    Command("config", -2, None, subcommands=_CONFIG),
    Command("time", 1, _time, "fast"),
    Command("role", 1, lambda _session, _args: ["master", 0, []], "fast"),
    Command("wait", 3, _wait),
    Command("waitaof", 4, _waitaof),
)
