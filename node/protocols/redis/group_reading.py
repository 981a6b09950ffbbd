"""Implements XREADGROUP, which becomes one `GroupStep` for each of its streams.

The position `>` reads new entries. An id reads the consumer's history, which is its pending entries
after that id. A `GroupStep` is the command that the stream's partition applies to the group.

    XREADGROUP GROUP group consumer [COUNT n] [BLOCK ms] [CLAIM ms] [NOACK] STREAMS key... id...
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from itertools import chain, islice

from node.api.redis_streams.entries import page_ids
from node.api.redis_streams.groups import (
    ID_MAX,
    READ_ENTRIES_MAX,
    StepReply,
    StreamRead,
    id_message,
    ids_of,
)
from node.base.work.pace import pause_if_due
from node.base.work.steps import Steps, mapped
from node.protocols.redis.entry_following import STREAMS_MAX, parse_timeout_ms
from node.protocols.redis.entry_ids import format_id, parse_id
from node.protocols.redis.entry_replies import entry_replies
from node.protocols.redis.group_names import check_group, consumer_name, group_ref, requiring_group
from node.protocols.redis.handlers import (
    NULL_ARRAY,
    SYNTAX,
    CommandError,
    EncodedParts,
    Pairs,
    Reply,
    Session,
    encoded_array,
    parse_integer,
)
from node.v1.entries_pb2 import EntryPage
from node.v1.pending_pb2 import GroupStep

_WHERE = " in XREADGROUP with GROUP option"
_ARRAY_HEAD_BYTES = len(b"*2\r\n")


class _Options:
    """Reads the arguments up to the list of streams. `step` is what their reads have in common."""

    def __init__(self, args: Sequence[bytes]) -> None:
        self.step = GroupStep(kind=GroupStep.KIND_READ_NEW, count=READ_ENTRIES_MAX)
        self.block_ms: int | None = None
        self.group: bytes | None = None
        at = 0
        # If STREAMS is missing or comes last, `_option` ends the loop with a syntax error.
        while at + 1 >= len(args) or args[at].lower() != b"streams":
            at += 1 + self._option(args[at : at + 3])
        count, odd = divmod(len(args) - at - 1, 2)
        if odd:
            raise CommandError(
                "ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must"
                " be specified."
            )
        if count > STREAMS_MAX:
            raise CommandError(f"ERR a command reads at most {STREAMS_MAX} streams")
        self.keys = args[at + 1 : at + 1 + count]
        self.positions = args[at + 1 + count :]

    def _option(self, args: Sequence[bytes]) -> int:
        """Applies the option in `args[0]`, and returns the number of its values."""
        match [word.lower() for word in args[:1]] + list(args[1:]):
            case [b"noack", *_]:
                self.step.no_ack = True
                return 0
            case [b"group", group, consumer]:
                self.group = group
                self.step.consumer = consumer_name(consumer)
                return 2
            case [b"count", value, *_]:
                count = parse_integer(value)
                self.step.count = count if 0 < count < READ_ENTRIES_MAX else READ_ENTRIES_MAX
            case [b"block", value, *_]:
                self.block_ms = parse_timeout_ms(value)
            case [b"claim", value, *_]:
                idle_ms = parse_integer(
                    value, "ERR min-idle-time is not an integer or out of range"
                )
                if idle_ms < 0:
                    raise CommandError("ERR min-idle-time must be a positive integer")
                self.step.min_idle_ms = idle_ms
            case _:
                raise CommandError(SYNTAX)
        return 1


async def xreadgroup(session: Session, args: Sequence[bytes]) -> Reply:
    options = _Options(args)
    if (group := options.group) is None:
        raise CommandError("ERR Missing GROUP option for XREADGROUP")
    reads: list[StreamRead] = []

    def encode(page: EntryPage) -> Awaitable[list[bytes]]:
        return session.api.work.run(entry_replies(page))

    try:
        for key, position in zip(options.keys, options.positions, strict=True):
            step = GroupStep()
            reads.append(StreamRead(group_ref(session, key, group), step, session, encode))
            step.CopyFrom(options.step)
            _parse_position(position, step)
            await pause_if_due()
    except CommandError:  # Redis reports a missing group before a bad position.
        for key, read in zip(options.keys, reads, strict=False):
            with requiring_group(key, group, where=_WHERE):
                await check_group(session, read.ref)
        raise
    block_ms = options.block_ms if session.may_block else None
    # This fills in the `outcome` or the `refused` of each read.
    await session.api.stream_groups.read(reads, session.new_context(), block_ms, session.waiting)
    pairs: list[tuple[bytes, object]] = []
    for key, read in zip(options.keys, reads, strict=True):
        if read.outcome is not None and read.has_reply:
            entries = await session.api.work.run(delivered_entries(read.outcome, read.step))
            pairs.append((key, entries))
        elif read.refused is not None and not pairs:  # Delivered entries must reach the client.
            with requiring_group(key, group, where=_WHERE):
                raise read.refused
    return Pairs(pairs) if pairs else NULL_ARRAY


def delivered_entries(outcome: StepReply, step: GroupStep) -> Steps[Reply]:
    """Returns the reply for the entries of a read or a claim.

    With the CLAIM option, each entry also has its idle time and its delivery count. Deleted entries
    are left out, except in a history, which lists them without fields.
    """
    result = outcome.result
    replies = outcome.encoded or []  # `encode` in `xreadgroup` may have run already.
    if not replies:
        for page in outcome.pages:
            replies += yield from entry_replies(page)
    has_claims = step.kind == GroupStep.KIND_READ_NEW and step.HasField("min_idle_ms")
    has_all_entries = len(replies) == outcome.done  # `done` counts the ids that the reply covers.
    if has_all_entries and not has_claims:
        return encoded_array(replies)
    ids = yield from mapped(page_ids, outcome.pages)
    by_id = dict(zip(chain.from_iterable(ids), replies, strict=True))
    claims = zip(result.idle_ms, result.delivery_counts, strict=True)
    entries: list[Reply] = []
    for entry_id in islice(ids_of(result.entries), outcome.done):
        reply = by_id.get(entry_id)
        claim = next(claims, (0, 0))  # New entries follow the claimed ones.
        if reply is not None and has_claims:
            # The encoded array [id, fields] becomes [id, fields, idle time, delivery count].
            parts = b"*4\r\n", reply[_ARRAY_HEAD_BYTES:], b":%d\r\n:%d\r\n" % claim
            entries.append(EncodedParts(parts))
        elif reply is not None:
            entries.append(EncodedParts((reply,)))
        elif step.kind == GroupStep.KIND_READ_HISTORY:
            entries.append([format_id(entry_id), NULL_ARRAY])
        if len(entries) % 512 == 511:
            yield
    return entries


def _parse_position(position: bytes, step: GroupStep) -> None:
    if position in (b"$", b"+"):
        sign = position.decode()
        raise CommandError(
            f"ERR The {sign} ID is meaningless in the context of XREADGROUP: you want to read the"
            " history of this consumer by specifying a proper ID, or use the > ID to get new"
            f" messages. The {sign} ID would just return an empty result set."
        )
    # In Redis, the highest id is a synonym of `>`.
    if position != b">" and (after := parse_id(position)) < ID_MAX:
        step.kind = GroupStep.KIND_READ_HISTORY
        step.id.CopyFrom(id_message(after + 1))
