"""Implements MULTI, EXEC and DISCARD.

EXEC runs its commands in order. XADD, XACK and the EXPIRE family are the "atomic" commands: when
EXEC reaches one, it commits it together with the later ones in one broker transaction. A later one
joins only if running it early, before the commands in between, changes no reply.

PUBLISHes come last, so that a subscriber finds what the transaction has written.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence

from node.api.redis_streams.entries import UNRESERVED_BYTES_MAX
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.work.pace import pause_if_due
from node.base.work.steps import Steps, mapped, slices
from node.protocols.redis.command import ALL_KEYS, Command
from node.protocols.redis.entry_adding import add_atomically
from node.protocols.redis.group_settling import prepare_xacks
from node.protocols.redis.handlers import OK, CommandError, EncodedParts, Reply
from node.protocols.redis.key_expiry import (
    EXPIRY_CHANGES,
    EXPIRY_CHANGES_MAX,
    ExpiryChanges,
    may_delete,
)
from node.protocols.redis.parser import size_of
from node.protocols.redis.pubsub import PUBLISHING, SUBSCRIBING, publish_all
from node.protocols.redis.replies import encode, error_text, status
from node.protocols.redis.session import LARGE_INPUT_BYTES, ClientSession, QueuedCommands, as_reply

QUEUED_COMMANDS_MAX = 100_000
QUEUED_BYTES_MAX = 48 << 20
EXEC_REPLY_BYTES_MAX = 32 << 20
NOT_QUEUED = ("multi", "exec", "discard", "watch", "quit", "reset")
# These return entries, so their replies can be large.
READS = ("xrange", "xrevrange", "xread", "xreadgroup", "xclaim", "xautoclaim", "xinfo|stream")

# The kind of each atomic command.
_ATOMIC = {"xadd": "xadd", "xack": "xack", **dict.fromkeys(EXPIRY_CHANGES, "expire")}
# The only commands without keys that an atomic command may overtake.
_NEUTRAL = ("ping", "echo", "time", "unwatch", "wait", "waitaof", *PUBLISHING)
# Neither the replies to these nor their effects depend on the pending lists.
_IGNORING_ACKS = ("xadd", "xdel", "xlen", "xrange", "xrevrange", "xread", "exists", "type", "ttl")
# These neither show a deadline nor create or delete a key.
_IGNORING_EXPIRY = ("xtrim", "xdel", "xlen", "xrange", "xrevrange")
_ATTEMPTS_MAX = 5
_COMMANDS_PER_TURN = 256
_QUEUED = status("QUEUED")
_ABORTED = "EXECABORT Transaction discarded because of"

Requests = Sequence[tuple[Command, list[bytes]]]


def enqueue(session: ClientSession, command: Command, request: list[bytes]) -> Reply:
    queued = session.queued
    size = size_of(request)
    assert queued is not None
    if len(queued.requests) >= QUEUED_COMMANDS_MAX or queued.size + size > QUEUED_BYTES_MAX:
        limits = f"{QUEUED_COMMANDS_MAX} commands and {QUEUED_BYTES_MAX} bytes"
        return rejected(session, request, CommandError(f"ERR MULTI can queue {limits} at most"))
    if not queued.has_error:
        session.client.intake.hold_partial(size)
        queued.size += size
        queued.requests.append((command, request))
    return _QUEUED


def rejected(session: ClientSession, request: list[bytes], error: CommandError) -> Reply:
    """Returns the reply to a command that cannot even be queued, after which EXEC must fail."""
    if request[0][:5].lower() == b"exec":
        forget_queued(session)
        return CommandError(f"{_ABORTED}: {str(error).removeprefix('ERR ')}")
    if session.queued is not None:
        forget_queued(session)
        session.queued = QueuedCommands(has_error=True)
    return error


def forget_queued(session: ClientSession) -> None:
    if session.queued is not None:
        session.client.intake.hold_partial(-session.queued.size)
        session.queued = None


def _multi(session: ClientSession, _args: Sequence[bytes]) -> Reply:
    if session.queued is not None:
        raise CommandError("ERR MULTI calls can not be nested")
    session.queued = QueuedCommands()
    return OK


def _discard(session: ClientSession, _args: Sequence[bytes]) -> Reply:
    if session.queued is None:
        raise CommandError("ERR DISCARD without MULTI")
    forget_queued(session)
    return OK


def _watch(session: ClientSession, _args: Sequence[bytes]) -> Reply:
    if session.queued is not None:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    raise CommandError(
        "ERR unsupported command 'WATCH': quorumq cannot make EXEC conditional;"
        " XADD with an explicit id fails if the stream has advanced past it"
    )


async def _exec(session: ClientSession, _args: Sequence[bytes]) -> Reply:
    if (queued := session.queued) is None:
        raise CommandError("ERR EXEC without MULTI")
    session.may_block = False
    try:
        if queued.has_error:
            raise CommandError(f"{_ABORTED} previous errors.")
        if queued.size > LARGE_INPUT_BYTES:
            await session.await_room()
        return await _run_all(session, queued.requests)
    finally:
        session.may_block = True
        forget_queued(session)


async def _run_all(session: ClientSession, requests: Requests) -> Reply:
    """Runs the queued commands, and returns EXEC's reply."""
    committed: Iterator[Reply] = iter(())  # replies to the atomic commands up to `last_committed`
    last_committed = -1  # an index in `requests`
    replies: list[Reply] = []
    bytes_left = EXEC_REPLY_BYTES_MAX
    has_written = False  # Once it is true, EXEC can no longer be reported as discarded.
    unpublished: list[int] = []  # the indexes of deferred PUBLISHes
    for at, (command, request) in enumerate(requests):
        await pause_if_due()
        if command.name in PUBLISHING:
            unpublished.append(at)
            replies.append(None)  # `_publish` fills it in.
            continue
        if command.name in SUBSCRIBING and unpublished:
            # A change of subscriptions must not affect the PUBLISHes that were queued before it.
            await _publish(session, requests, unpublished, replies)
            has_written = True
        if at > last_committed and command.name in _ATOMIC:
            indexes = await session.api.work.run(_atomic_indexes(requests, at))
            try:
                committed = await _commit(session, [requests[index] for index in indexes])
            except (CommandError, RequestRefused) as failure:
                for index in unpublished:
                    replies[index] = as_reply(failure)
                return _after_failure(failure, replies, len(requests), has_written=has_written)
            last_committed = indexes[-1]
        if command.name in _ATOMIC:
            reply = next(committed)
        elif bytes_left <= 0 and (command.name in READS or "write" not in command.flags):
            reply = CommandError(f"ERR the reply to EXEC exceeds {EXEC_REPLY_BYTES_MAX} bytes")
        else:
            reply = await session.run(command, request)
            if not command.is_local:  # A handler may finish without yielding to the event loop.
                await asyncio.sleep(0)
        has_written |= "write" in command.flags
        encoded = EncodedParts(encode(reply, session.version))
        replies.append(encoded)
        bytes_left -= sum(map(len, encoded))
        if EXEC_REPLY_BYTES_MAX - bytes_left > UNRESERVED_BYTES_MAX:
            await session.await_room()  # reserves memory for a large reply
        session.client.server.counted.count(command.label)
    await _publish(session, requests, unpublished, replies)
    return replies


async def _publish(
    session: ClientSession, requests: Requests, indexes: list[int], replies: list[Reply]
) -> None:
    """Runs the PUBLISHes at `indexes`, fills in their replies, and empties `indexes`."""
    for batch in slices(indexes, _COMMANDS_PER_TURN):
        counts = await publish_all(session, [requests[index] for index in batch])
        for index, count in zip(batch, counts, strict=True):
            replies[index] = count
            session.client.server.counted.count(requests[index][0].label)
        await asyncio.sleep(0)
    indexes.clear()


def _after_failure(
    failure: Exception, replies: list[Reply], count: int, *, has_written: bool
) -> Reply:
    """Returns EXEC's reply after a failed commit. All remaining commands fail too, because an XDEL
    may rely on the XADD before it."""
    error = as_reply(failure)
    if has_written:
        return replies + [error] * (count - len(replies))
    if isinstance(error, RequestRefused) and not error.error.outcome_known:
        return error
    return CommandError(f"{_ABORTED}: {error_text(error).removeprefix('ERR ')}")


def _atomic_indexes(requests: Requests, first: int) -> Steps[list[int]]:
    """Returns the indexes of the commands that can join the one at `first` in a broker transaction.

    It stops at one that would overtake a command on the same key which could notice that.
    """
    indexes = []
    # For each kind, the keys of earlier commands that it must not overtake.
    barriers = {kind: set[bytes]() for kind in _ATOMIC.values()}
    created = set[bytes]()  # keys that exist for certain after the XADDs so far
    expiries = 0
    for at in range(first, len(requests)):
        command, request = requests[at]
        keys = command.keys_of(request)
        if (at - first) % _COMMANDS_PER_TURN == _COMMANDS_PER_TURN - 1 or len(keys) > 16:
            yield
        if kind := _ATOMIC.get(command.name):
            key = keys[0]
            deletes = kind == "expire" and may_delete(command.name, request)
            if kind == "expire":
                expiries += 1
            # Like an XADD, a deletion is noticed by every command on its key.
            would_be_noticed = key in barriers["xadd" if deletes else kind]
            if would_be_noticed or expiries > EXPIRY_CHANGES_MAX:
                break
            indexes.append(at)
            if deletes:
                for blocked in barriers.values():
                    blocked.add(key)
            elif kind == "expire" and key not in created:
                barriers["xadd"].add(key)  # It must not find the stream of a later XADD.
            elif kind == "xadd":
                # The slices bound the work for a command with many or huge arguments.
                options = request[2:9]
                if all(word[:11].lower() != b"nomkstream" for word in options):
                    created.add(key)
        elif not keys and command.name not in _NEUTRAL:
            break
        else:
            barriers["xadd"].update(keys)
            if command.name not in _IGNORING_ACKS:
                barriers["xack"].update(keys)
            if command.name not in _IGNORING_EXPIRY:
                barriers["expire"].update(keys)
    return indexes


async def _commit(session: ClientSession, requests: Requests) -> Iterator[Reply]:
    """Commits atomic commands, and returns their replies. Retries after a conflict, as when another
    client has acknowledged one of the entries meanwhile."""
    await session.prepare(list(dict.fromkeys(request[1] for _, request in requests)))
    for _ in range(_ATTEMPTS_MAX - 1):
        with ignoring("LEASE_LOST", "TRANSACTION_ABORTED", "TOPIC_NOT_FOUND"):
            return await _try_commit(session, requests)
    return await _try_commit(session, requests)


async def _try_commit(session: ClientSession, requests: Requests) -> Iterator[Reply]:
    args_by_kind: dict[str, list[list[bytes]]] = {kind: [] for kind in _ATOMIC.values()}

    def sort_by_kind(queued: tuple[Command, list[bytes]]) -> None:
        command, request = queued
        args_by_kind[_ATOMIC[command.name]].append(request[1:])

    await session.api.work.run(mapped(sort_by_kind, requests))
    names = [command.name for command, _ in requests if command.name in EXPIRY_CHANGES]
    expiries = ExpiryChanges(session, list(zip(names, args_by_kind["expire"], strict=True)))
    await expiries.prepare()
    counts, acks = await prepare_xacks(session, args_by_kind["xack"])
    added = await add_atomically(session, args_by_kind["xadd"], acks, expiries.admit)
    replies = {"xack": iter(counts), "xadd": iter(added), "expire": iter(await expiries.replies())}
    return (next(replies[_ATOMIC[command.name]]) for command, _ in requests)


COMMANDS = (
    Command("multi", 1, _multi, "fast"),
    Command("exec", 1, _exec),
    Command("discard", 1, _discard, "fast"),
    Command("watch", -2, _watch, "fast", ALL_KEYS),
    Command("unwatch", 1, lambda _session, _args: OK, "fast"),
)
