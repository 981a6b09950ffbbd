"""Implements XTRIM, XDEL, XDELEX, XSETID, XCFGSET and XIDMPRECORD."""

from __future__ import annotations

from collections.abc import Sequence

from node.api.redis_streams.entries import DeleteOutcome, RefPolicy, pack_id
from node.base.work.steps import mapped, slices
from node.protocols.redis.entry_ids import parse_id
from node.protocols.redis.entry_options import POLICIES, digests, parse_xtrim
from node.protocols.redis.entry_reading import describe, key_checked_first
from node.protocols.redis.handlers import (
    NO_SUCH_KEY,
    OK,
    SYNTAX,
    CommandError,
    Reply,
    Session,
    check_options,
    parse_integer,
    unless_missing,
)
from node.v1 import entries_pb2 as pb

_DELETION_CODES: dict[int, int] = {
    DeleteOutcome.NOT_FOUND: -1,
    DeleteOutcome.DELETED: 1,
    DeleteOutcome.REFERENCED: 2,
}
# For each option of XCFGSET: its field in `IdempotenceSettings`, its maximum and its unit.
_SETTINGS = {
    b"IDMP-DURATION": ("duration_s", 86_400, "seconds"),
    b"IDMP-MAXSIZE": ("size_max", 10_000, "entries"),
}
_SMALLER = "ERR The ID specified in XSETID is smaller than"
_FAILURES = {
    pb.ENTRY_FAILURE_BELOW_MAX_DELETED: f"{_SMALLER} current max_deleted_entry_id",
    pb.ENTRY_FAILURE_BELOW_TOP: f"{_SMALLER} the target stream top item",
    pb.ENTRY_FAILURE_ADDED_BELOW_LENGTH: (
        "ERR The entries_added specified in XSETID is smaller than the target stream length"
    ),
    pb.ENTRY_FAILURE_NO_ENTRY: "ERR No such message in stream",
    pb.ENTRY_FAILURE_OTHER_ENTRY: (
        "ERR IID already exists for this producer with a different stream ID"
    ),
}


async def xtrim(session: Session, args: Sequence[bytes]) -> Reply:
    result = await _change(session, args[0], pb.EntryChange(trim=parse_xtrim(args).message()))
    return 0 if result is None else result.removed


async def xdel(session: Session, args: Sequence[bytes]) -> Reply:
    return (await _delete(session, args[0], args[1:], RefPolicy.KEEP)).count(DeleteOutcome.DELETED)


async def xdelex(session: Session, args: Sequence[bytes]) -> Reply:
    policy, ids = parse_deletion(args[1:])
    outcomes = await _delete(session, args[0], ids, policy)
    return await session.api.work.run(mapped(_DELETION_CODES.__getitem__, outcomes))


def parse_deletion(args: Sequence[bytes]) -> tuple[RefPolicy, Sequence[bytes]]:
    """Parses `[KEEPREF | DELREF | ACKED] IDS numids id...`, but not the ids themselves."""
    policy: RefPolicy | None = None
    ids: Sequence[bytes] = ()
    at = 0
    while at < len(args):
        check_options(at - len(ids))
        word = args[at].lower()
        at = at + 1
        if word in POLICIES and policy is None:
            policy = POLICIES[word]
        elif word == b"ids" and at < len(args):
            error = "ERR Number of IDs must be a positive integer"
            if (count := parse_integer(args[at], error)) < 1:
                raise CommandError(error)
            if count > len(args) - at - 1:
                raise CommandError("ERR The `numids` parameter must match the number of arguments")
            ids = args[at + 1 : at + 1 + count]
            at = at + 1 + count
        else:
            raise CommandError(SYNTAX)
    if not ids:
        raise CommandError("ERR IDS option is required")
    return policy or RefPolicy.KEEP, ids


async def xsetid(session: Session, args: Sequence[bytes]) -> Reply:
    last_id = parse_id(args[1])
    set_id = pb.LastEntryId(id=pack_id(last_id))
    for at in range(2, len(args), 2):
        word = args[at].lower() if at + 1 < len(args) else b""
        if word == b"entriesadded":
            if (added := parse_integer(args[at + 1])) < 0:
                raise CommandError("ERR entries_added must be positive")
            set_id.entries_added = added
        elif word == b"maxdeletedid":
            deleted_id = parse_id(args[at + 1])
            if last_id < deleted_id:
                raise CommandError(f"{_SMALLER} the provided max_deleted_entry_id")
            set_id.max_deleted_id = pack_id(deleted_id)
        else:
            raise CommandError(SYNTAX)
    return await _confirm(session, args[0], pb.EntryChange(set_id=set_id))


async def xcfgset(session: Session, args: Sequence[bytes]) -> Reply:
    async with key_checked_first(session, args[0]):
        settings = _parse_settings(args)
    return await _confirm(session, args[0], pb.EntryChange(configure=settings))


async def xidmprecord(session: Session, args: Sequence[bytes]) -> Reply:
    key, producer, message, text = args
    entry_id = parse_id(text)
    if not (producer and message):
        async with key_checked_first(session, key):
            kind = "idempotent" if producer else "producer"
            raise CommandError(f"ERR {kind} ID must be non-empty")
    names = await session.api.work.run(digests(producer, message))
    entry = pb.IdempotentEntry(digests=names, id=pack_id(entry_id))
    return await _confirm(session, key, pb.EntryChange(remember=entry))


def _parse_settings(args: Sequence[bytes]) -> pb.IdempotenceSettings:
    values: dict[str, int] = {}
    for at in range(1, len(args), 2):
        word = args[at].upper()
        if word not in _SETTINGS or at + 1 == len(args):
            raise CommandError(SYNTAX)
        field, maximum, unit = _SETTINGS[word]
        if field in values:
            raise CommandError(f"ERR {word.decode()} specified multiple times")
        values[field] = parse_integer(args[at + 1])
        if not 1 <= values[field] <= maximum:
            raise CommandError(f"ERR {word.decode()} must be between 1 and {maximum} {unit}")
    if not values:
        raise CommandError("ERR At least one parameter must be specified")
    return pb.IdempotenceSettings(**values)


async def _delete(
    session: Session, key: bytes, texts: Sequence[bytes], policy: RefPolicy
) -> bytearray:
    """Returns a DeleteOutcome for each id."""
    ids_per_change = session.api.stream_entries.deleted_at_once(session.stream(key)[0])
    try:
        packed = await session.api.work.run(mapped(_packed_ids, slices(texts, ids_per_change)))
    except CommandError:
        if await describe(session, key) is not None:  # Redis reports a missing key first.
            raise
        packed = []
    outcomes = bytearray()
    for ids in packed:
        deletions = pb.EntryDeletions(ids=ids, policy=policy)
        if (result := await _change(session, key, pb.EntryChange(delete=deletions))) is None:
            break
        outcomes += result.outcomes
    return outcomes.ljust(len(texts), bytes([DeleteOutcome.NOT_FOUND]))


def _packed_ids(texts: Sequence[bytes]) -> bytes:
    return b"".join([pack_id(parse_id(text)) for text in texts])


async def _confirm(session: Session, key: bytes, change: pb.EntryChange) -> Reply:
    """Applies the change and replies OK. Unlike for `_change`, a missing key is an error."""
    if (result := await _change(session, key, change)) is None:
        raise CommandError(NO_SUCH_KEY)
    if result.failure:
        raise CommandError(_FAILURES[result.failure])
    return OK


async def _change(session: Session, key: bytes, change: pb.EntryChange) -> pb.EntryResult | None:
    """Returns None if the key does not exist."""
    api = session.api.stream_entries
    return await unless_missing(api.change(*session.stream(key), change, session.new_context()))
