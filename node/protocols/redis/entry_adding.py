"""Implements XADD, alone and within MULTI."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from node.api.stream_entries import SEQUENCE_MAX, Added, Addition, EntryWriter, NewEntry, Outcomes
from node.protocols.redis.entry_fields import records_of
from node.protocols.redis.entry_ids import format_ids
from node.protocols.redis.entry_options import parse_xadd
from node.protocols.redis.handlers import CommandError, Reply, Session, is_missing
from node.rpc.errors import RequestRefused
from quorumq.v1.messaging_pb2 import AckRequest

_WRITERS_MAX = 256
_FAILURES = {
    Addition.TOO_SMALL: (
        "ERR The ID specified in XADD is equal or smaller than the target stream top item"
    ),
    Addition.EXHAUSTED: (
        "ERR The stream has exhausted the last possible ID, unable to add more items"
    ),
    Addition.UNDECIDED: "TRYAGAIN an open transaction has added this entry or a higher ID",
}


class RunReplies(list[Reply]):
    """Holds one reply for each command of a run."""


def start_run(
    session: Session, requests: Sequence[list[bytes]]
) -> tuple[int, asyncio.Future[Reply]] | None:
    """Queues the leading requests at once, as far as they are `XADD key * field value ...` for one
    key. Returns their number and a future for RunReplies, or None if they need `start_xadd`."""
    head = requests[0][:3]
    writer = session.writers.get(head[1]) if head[2:] == [b"*"] else None
    if writer is None or not writer.takes_runs:
        return None
    entries = []
    for request in requests:
        if request[:3] != head or len(request) < 5 or not len(request) % 2:
            break
        entries.append(request[3:])
    if len(entries) < 2:
        return None
    future = writer.offer_run(records_of(entries), _run_replies)
    return None if future is None else (len(entries), future)


def start_xadd(session: Session, args: Sequence[bytes]) -> asyncio.Future[Reply] | None:
    """Queues the entry behind the earlier ones of its stream, or returns None if it needs
    `queue_xadd`. The future's result is the reply, which may be an error. Raises CommandError."""
    writer = session.writers.get(args[0])
    return None if writer is None else writer.offer(parse_xadd(args)[0], _only_reply)


async def queue_xadd(session: Session, args: Sequence[bytes]) -> asyncio.Future[Reply]:
    """Does the same for any XADD. No later command of the connection may start meanwhile."""
    key, (entry, creates) = args[0], parse_xadd(args)
    if len(session.writers) >= _WRITERS_MAX:
        session.writers.clear()
    if (writer := await _open(session, key, [entry], creates=creates)) is None:
        missing: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        missing.set_result(None)
        return missing
    session.writers[key] = writer
    return writer.queue(entry, _only_reply)


async def xadd(session: Session, args: Sequence[bytes]) -> Reply:
    return await (start_xadd(session, args) or await queue_xadd(session, args))


async def add_atomically(
    session: Session, commands: Sequence[Sequence[bytes]], acks: Sequence[AckRequest] = ()
) -> list[Reply]:
    """Runs XADDs and acknowledgements as one change, and returns the reply to each XADD.

    As in Redis, one with bad arguments or a low id fails alone. Raises RequestRefused.
    """
    replies: list[Reply] = [None] * len(commands)
    by_key: dict[bytes, list[tuple[int, NewEntry, bool]]] = {}
    for place, args in enumerate(commands):
        try:
            parsed = parse_xadd(args)
        except CommandError as error:
            replies[place] = error
        else:
            by_key.setdefault(args[0], []).append((place, *parsed))
    additions: list[tuple[EntryWriter, list[NewEntry]]] = []
    places: list[int] = []
    for key, wanted in by_key.items():
        writer = await _open(session, key, [one[1] for one in wanted], creates=wanted[0][2])
        if writer is None and (first := next((n for n, one in enumerate(wanted) if one[2]), 0)):
            del wanted[:first]  # These had NOMKSTREAM, and came before the creation.
            writer = await _open(session, key, [one[1] for one in wanted], creates=True)
        if writer is not None:
            additions.append((writer, [one[1] for one in wanted]))
            places += (one[0] for one in wanted)
    if additions or acks:
        api, context = session.api, session.new_context()
        added = await api.stream_entries.add_atomically(additions, acks, api.transactions, context)
        for place, outcome in zip(places, (one for some in added for one in some), strict=True):
            replies[place] = _reply(outcome)
    return replies


async def _open(
    session: Session, key: bytes, entries: Sequence[NewEntry], *, creates: bool
) -> EntryWriter | None:
    api = session.api.stream_entries
    try:
        return await api.open_writer(*session.stream(key), entries, session.new_context())
    except RequestRefused as refused:
        if not is_missing(refused):
            raise
    if not creates:
        return None
    await session.create_stream(key)
    return await api.open_writer(*session.stream(key), entries, session.new_context())


def _run_replies(outcomes: Outcomes) -> Reply:
    return RunReplies(format_ids(outcomes) if type(outcomes) is range else map(_reply, outcomes))


def _only_reply(outcomes: Outcomes) -> Reply:
    return _reply(outcomes[0])


def _reply(outcome: Added | RequestRefused) -> Reply:
    if type(outcome) is int:
        return b"%d-%d" % (outcome >> 64, outcome & SEQUENCE_MAX)
    return CommandError(_FAILURES[outcome]) if isinstance(outcome, Addition) else outcome
