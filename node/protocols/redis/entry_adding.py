"""Implements XADD, alone and within MULTI.

There are three paths. `queue_xadd` checks rights, creates a missing stream, and caches an
`EntryWriter` in the session. While that is valid, `start_xadd` queues an entry without a task, and
`start_batch` queues a batch of pipelined XADDs for one key at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import chain

from node.api.redis_streams.entries import (
    SEQUENCE_MAX,
    AddOutcome,
    AdmittedEntries,
    AdmittedExpiry,
    IdOrFailure,
    NewEntry,
    Outcomes,
)
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.base.work.steps import Steps, completed, mapped
from node.protocols.redis.entry_fields import record_of, records_of
from node.protocols.redis.entry_ids import format_ids
from node.protocols.redis.entry_options import Xadd, is_plain, is_small, parse_xadd
from node.protocols.redis.handlers import (
    CommandError,
    Reply,
    Session,
    unless_missing,
)
from quorumq.v1.messaging_pb2 import AckRequest

_WRITERS_MAX = 256
_FAILURES = {
    AddOutcome.TOO_SMALL: (
        "ERR The ID specified in XADD is equal or smaller than the target stream top item"
    ),
    AddOutcome.EXHAUSTED: (
        "ERR The stream has exhausted the last possible ID, unable to add more items"
    ),
    AddOutcome.UNDECIDED: "TRYAGAIN an open transaction has added this entry or a higher ID",
}


class BatchReplies(list[Reply]):
    """Holds one reply for each command of a batch."""


def start_batch(
    session: Session, requests: Sequence[list[bytes]], count_max: int
) -> tuple[int, asyncio.Future[Reply]] | None:
    """Queues the leading `XADD key * field value ...` requests for one key as one batch.

    Returns their number and a future for BatchReplies, or None if they need `start_xadd`.
    """
    head = requests[0][:3]  # XADD, the key and the id
    writer = session.writers.get(head[1]) if head[2:] == [b"*"] else None
    if writer is None or not writer.takes_batches:
        return None
    entries: list[list[bytes]] = []
    for request in requests:
        has_field_pairs = len(request) >= 5 and len(request) % 2 == 1
        if request[:3] != head or not has_field_pairs or len(entries) >= count_max:
            break
        entries.append(request[3:])
    if len(entries) < 2:
        return None
    future = writer.offer_batch(records_of(entries), _batch_replies)
    return None if future is None else (len(entries), future)


def start_xadd(session: Session, args: Sequence[bytes]) -> asyncio.Future[Reply] | None:
    """Queues the entry behind the earlier ones of its stream, or returns None if it needs
    `queue_xadd`. The future's result is the reply, which may be an error. Raises CommandError."""
    writer = session.writers.get(args[0])
    if writer is None or not is_small(args):
        return None
    if is_plain(args):
        return writer.offer(NewEntry(record_of(args[2:])), _only_reply)
    building = parse_xadd(args).completed(writer.record_bytes_max)
    return writer.offer(completed(building), _only_reply)


def must_follow_replies(session: Session, key: bytes) -> bool:
    """Returns whether `queue_xadd` has to wait for earlier XADDs, which may need `add_again`."""
    writer = session.writers.get(key)
    return len(session.writers) >= _WRITERS_MAX or (writer is not None and writer.is_deleted)


async def queue_xadd(
    session: Session, args: Sequence[bytes], *, overlaps: bool = False
) -> asyncio.Future[Reply]:
    """Queues any XADD, and caches its writer. No later command of the connection may start
    meanwhile. `overlaps` means that earlier XADDs are still unanswered."""
    key = args[0]
    parsed = parse_xadd(args)
    if len(session.writers) >= _WRITERS_MAX:
        session.writers.clear()
    opened = await _open(session, key, [parsed], creates=parsed.creates)
    if opened is None:
        missing: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        missing.set_result(None)
        return missing
    if overlaps and session.writers.get(key, opened.writer).group_id != opened.writer.group_id:
        raise RequestRefused("TOPIC_NOT_FOUND", "earlier entries must reach the new stream first")
    session.writers[key] = opened.writer
    return opened.writer.queue(opened.entries[0], _only_reply)


async def add_again(session: Session, requests: Sequence[list[bytes]]) -> Reply:
    """Repeats XADDs for one key after their stream was deleted, which normally creates it anew.

    Raises CommandError or RequestRefused.
    """
    xadds = await session.api.work.run(mapped(lambda request: parse_xadd(request[1:]), requests))
    opened = await _open(session, requests[0][1], xadds, creates=xadds[0].creates)
    if opened is None:
        return None
    futures = [opened.writer.queue(entry, _only_reply) for entry in opened.entries]
    replies = [await future for future in futures]
    return BatchReplies(replies) if len(replies) > 1 else replies[0]


async def xadd(session: Session, args: Sequence[bytes]) -> Reply:
    return await (start_xadd(session, args) or await queue_xadd(session, args))


async def add_atomically(
    session: Session,
    commands: Sequence[Sequence[bytes]],
    acks: Sequence[AckRequest] = (),
    admit_expiries: Callable[[], Awaitable[Sequence[AdmittedExpiry]]] | None = None,
) -> list[Reply]:
    """Runs XADDs, acknowledgements and expiries as one change, and returns the XADDs' replies.

    As in Redis, one with bad arguments or a low id fails alone. Raises RequestRefused.
    """
    work = session.api.work
    replies: list[Reply] = [None] * len(commands)
    by_key: dict[bytes, tuple[list[int], list[Xadd]]] = {}

    def parse(index: int) -> None:
        args = commands[index]
        try:
            parsed = parse_xadd(args)
        except CommandError as error:
            replies[index] = error.with_traceback(None)
        else:
            indexes, xadds = by_key.setdefault(args[0], ([], []))
            indexes.append(index)
            xadds.append(parsed)

    await work.run(mapped(parse, range(len(commands))))
    additions: list[AdmittedEntries] = []
    added_indexes: list[int] = []
    for key, (indexes, xadds) in by_key.items():
        opened = await _open(session, key, xadds, creates=xadds[0].creates)
        if opened is None:
            first_creating = next((n for n, parsed in enumerate(xadds) if parsed.creates), 0)
            if first_creating:  # The XADDs before it have NOMKSTREAM, so their reply stays null.
                del xadds[:first_creating], indexes[:first_creating]
                opened = await _open(session, key, xadds, creates=True)
        if opened is not None:
            additions.append(opened)
            added_indexes += indexes
        await pause_if_due()
    expiries = () if admit_expiries is None else await admit_expiries()
    if additions or acks or expiries:
        api = session.api
        context = session.new_context()
        added = await api.stream_entries.add_atomically(
            additions, acks, api.transactions, context, expiries
        )
        outcomes = await work.run(mapped(_reply, chain.from_iterable(added)))
        for index, outcome in zip(added_indexes, outcomes, strict=True):
            replies[index] = outcome
    return replies


async def _open(
    session: Session, key: bytes, xadds: Sequence[Xadd], *, creates: bool
) -> AdmittedEntries | None:
    """Returns the stream's writer with the finished entries. A missing stream is created if
    `creates`, and otherwise the result is None."""

    def complete(bytes_max: int) -> Awaitable[list[NewEntry]]:
        return session.api.work.run(_completed(xadds, bytes_max))

    def open_writer(*, creates: bool = False) -> Awaitable[AdmittedEntries]:
        context = session.new_context()
        return api.open_writer(*session.stream(key), drafts, complete, context, creates=creates)

    api = session.api.stream_entries
    drafts = [parsed.entry for parsed in xadds]
    opened = await unless_missing(open_writer(creates=creates))
    if opened is not None or not creates:
        return opened
    await session.create_stream(key)
    return await open_writer()


def _completed(xadds: Sequence[Xadd], bytes_max: int) -> Steps[list[NewEntry]]:
    """Builds the entries' records in steps.

    Stops after the first record that is too large, because all are then refused.
    """
    entries: list[NewEntry] = []
    for parsed in xadds:
        if entries:
            yield
        entries.append((yield from parsed.completed(bytes_max)))
        if len(entries[-1].record) > bytes_max:
            break
    return entries


def _batch_replies(outcomes: Outcomes) -> Reply:
    return BatchReplies(format_ids(outcomes) if type(outcomes) is range else map(_reply, outcomes))


def _only_reply(outcomes: Outcomes) -> Reply:
    return _reply(outcomes[0])


def _reply(outcome: IdOrFailure | RequestRefused) -> Reply:
    if type(outcome) is int:
        return b"%d-%d" % (outcome >> 64, outcome & SEQUENCE_MAX)
    return CommandError(_FAILURES[outcome]) if isinstance(outcome, AddOutcome) else outcome
