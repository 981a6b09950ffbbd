"""Implements the commands that change pending entries, which are delivered but unacknowledged.

XACK and XACKDEL settle them, XNACK releases them, and XCLAIM and XAUTOCLAIM move idle ones to
another consumer. Each command is parsed into a `GroupStep`, which the partition applies.

In every handler, `args` begins with the key and the group. The parsers of ids are generators of
steps, because a command may have very many. `parse_for_group` runs one, and reports a
missing group before a syntax error, as Redis does.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import islice

from node.api.redis_streams.entries import SEQUENCE_MAX, UNRESERVED_BYTES_MAX, RefPolicy
from node.api.redis_streams.groups import (
    READ_ENTRIES_MAX,
    GroupRef,
    StepReply,
    id_message,
    id_of,
    ids_of,
)
from node.base.work.pace import pause_if_due
from node.base.work.steps import Steps, mapped, slices
from node.protocols.redis.entry_changes import parse_deletion
from node.protocols.redis.entry_ids import format_id, parse_id, parse_range
from node.protocols.redis.group_names import (
    IDS_MAX,
    check_id_count,
    consumer_name,
    group_ref,
    parse_entries,
    parse_for_group,
    quoted,
    requiring_group,
)
from node.protocols.redis.group_reading import delivered_entries
from node.protocols.redis.handlers import (
    INTEGER_MAX,
    SYNTAX,
    CommandError,
    Reply,
    Session,
    check_options,
    parse_integer,
    unless_missing,
)
from node.v1.pending_pb2 import GroupStep, StepResult
from quorumq.v1.messaging_pb2 import AckRequest

_NOT_FOUND = -1
_PREPARED_AT_ONCE = 2_000
_NUMIDS = "ERR numids must be a positive integer"
_NACK_MODES = {
    b"silent": GroupStep.MODE_SILENT,
    b"fail": GroupStep.MODE_FAIL,
    b"fatal": GroupStep.MODE_FATAL,
}
_DELETION_MODES = {
    RefPolicy.KEEP: GroupStep.MODE_KEEP_REFERENCES,
    RefPolicy.DROP: GroupStep.MODE_DELETE_REFERENCES,
    RefPolicy.ACKED: GroupStep.MODE_ACKED,
}

_AUTOCLAIM_COUNT = 100  # the default
_COUNT_MAX = INTEGER_MAX // 16
_BAD_COUNT = "ERR COUNT must be > 0"


async def xack(session: Session, args: Sequence[bytes]) -> Reply:
    result = await _settle(session, args, GroupStep(kind=GroupStep.KIND_ACK), args[2:])
    return 0 if result is None else result.count


async def xackdel(session: Session, args: Sequence[bytes]) -> Reply:
    policy, ids = parse_deletion(args[2:])
    step = GroupStep(kind=GroupStep.KIND_ACK_DELETE, mode=_DELETION_MODES[policy])
    result = await _settle(session, args, step, ids)
    return [_NOT_FOUND] * len(ids) if result is None else list(result.outcomes)


async def _settle(
    session: Session, args: Sequence[bytes], step: GroupStep, ids: Sequence[bytes]
) -> StepResult | None:
    """Returns None if the key or the group does not exist, which is no error here."""
    ref = group_ref(session, args[0], args[1])
    entries = await unless_missing(parse_for_group(session, ref, parse_entries(ids)))
    if entries is None:
        return None
    step.entries.CopyFrom(entries)
    reply = await unless_missing(session.api.stream_groups.step(ref, step, session.new_context()))
    return None if reply is None else reply.result


async def prepare_xacks(
    session: Session, commands: Sequence[Sequence[bytes]]
) -> tuple[list[Reply], list[AckRequest]]:
    """Returns the replies to the XACKs of a MULTI, and the requests for the broker's transaction.

    If that fails with TRANSACTION_ABORTED, another client may have acknowledged one of the entries,
    so they must all be prepared again.
    """
    counts = [0] * len(commands)
    errors = dict[int, Reply]()
    # For each group, maps each id to the first command that names it, in whose reply it counts.
    by_group: dict[GroupRef, dict[int, int]] = {}
    for index, args in enumerate(commands):
        await pause_if_due()
        try:
            ref = group_ref(session, args[0], args[1])
            entries = await unless_missing(parse_for_group(session, ref, parse_entries(args[2:])))
        except CommandError as error:
            errors[index] = error.with_traceback(None)
            continue
        command_of = by_group.setdefault(ref, {})
        for entry_id in ids_of(entries) if entries else ():
            command_of.setdefault(entry_id, index)
            await pause_if_due()
    api = session.api.stream_groups
    requests = list[AckRequest]()
    for ref, command_of in by_group.items():
        for ids in slices(list(command_of), _PREPARED_AT_ONCE):
            if prepared := await unless_missing(api.prepare_ack(ref, ids, session.new_context())):
                pending_ids, request = prepared
                requests.append(request)
                for entry_id in pending_ids:
                    counts[command_of[entry_id]] += 1
            await pause_if_due()
    return [errors.get(index, count) for index, count in enumerate(counts)], requests


async def xnack(session: Session, args: Sequence[bytes]) -> Reply:
    ref = group_ref(session, args[0], args[1])
    with requiring_group(args[0], args[1]):
        step = await parse_for_group(session, ref, _parse_nack(args[2:]))
        return (await session.api.stream_groups.step(ref, step, session.new_context())).result.count


def _parse_nack(args: Sequence[bytes]) -> Steps[GroupStep]:
    """Parses `SILENT|FAIL|FATAL IDS numids id... [RETRYCOUNT count] [FORCE]`."""
    if (mode := _NACK_MODES.get(args[0].lower())) is None:
        raise CommandError("ERR mode must be SILENT, FAIL, or FATAL")
    step = GroupStep(kind=GroupStep.KIND_NACK, mode=mode)
    at = 1
    ids: Sequence[bytes] = ()
    while at < len(args):
        check_options(at - len(ids))
        word = args[at].lower()
        has_value = at + 1 < len(args)
        if word == b"force":
            step.force = True
            at = at + 1
        elif word == b"retrycount" and has_value:
            if (count := parse_integer(args[at + 1])) < 0:
                raise CommandError("ERR Invalid RETRYCOUNT value, must be >= 0")
            step.retry_count = count
            at = at + 2
        elif word == b"ids" and has_value:
            if (count := parse_integer(args[at + 1], _NUMIDS)) < 1:
                raise CommandError(_NUMIDS)
            ids = args[at + 2 : at + 2 + count]
            if len(ids) < count:
                raise CommandError("ERR number of IDs doesn't match numids")
            at += 2 + count
        else:
            raise CommandError(f"ERR Unrecognized XNACK option {quoted(args[at])}")
    if not ids:
        raise CommandError("ERR syntax error, expected IDS keyword")
    step.entries.CopyFrom((yield from parse_entries(ids)))
    return step


async def xclaim(session: Session, args: Sequence[bytes]) -> Reply:
    ref = group_ref(session, args[0], args[1])
    with requiring_group(args[0], args[1]):
        step = await parse_for_group(session, ref, _parse_claim(args))
        outcome = await session.api.stream_groups.step(ref, step, session.new_context(), session)
    return await _claimed(session, outcome, step)


async def xautoclaim(session: Session, args: Sequence[bytes]) -> Reply:
    """Implements `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`."""
    step = _new_step(GroupStep.KIND_AUTO_CLAIM, args, "XAUTOCLAIM")
    words = iter(args[5:])
    start_id, _ = parse_range(args[4], b"+")
    step.id.CopyFrom(id_message(start_id))
    step.count = _AUTOCLAIM_COUNT
    for word in words:
        if word.lower() == b"justid":
            step.just_id = True
            continue
        value = next(words, None)
        if word.lower() != b"count" or value is None:
            raise CommandError(SYNTAX)
        count = parse_integer(value, _BAD_COUNT)
        if not 0 < count <= _COUNT_MAX:
            raise CommandError(_BAD_COUNT)
        step.count = min(count, READ_ENTRIES_MAX)
    ref = group_ref(session, args[0], args[1])
    with requiring_group(args[0], args[1]):
        outcome = await session.api.stream_groups.step(ref, step, session.new_context(), session)
    cursor = format_id(id_of(outcome.result.next))
    claimed = await _claimed(session, outcome, step)
    return [cursor, claimed, list(map(format_id, ids_of(outcome.result.deleted)))]


async def _claimed(session: Session, outcome: StepReply, step: GroupStep) -> Reply:
    if step.just_id:
        return await session.api.work.run(mapped(format_id, ids_of(outcome.result.entries)))
    if outcome.size > UNRESERVED_BYTES_MAX:
        await session.await_room()
    return await session.api.work.run(delivered_entries(outcome, step))


def _new_step(kind: GroupStep.Kind, args: Sequence[bytes], command: str) -> GroupStep:
    min_idle_ms = parse_integer(args[3], f"ERR Invalid min-idle-time argument for {command}")
    return GroupStep(kind=kind, consumer=consumer_name(args[2]), min_idle_ms=max(0, min_idle_ms))


def _parse_claim(args: Sequence[bytes]) -> Steps[GroupStep]:
    """Parses `key group consumer min-idle-time id... option...`."""
    step = _new_step(GroupStep.KIND_CLAIM, args, "XCLAIM")
    count = 0
    with suppress(CommandError):  # The options begin with the first argument that is no id.
        for entry_id in map(parse_id, islice(args, 4, 4 + IDS_MAX + 1)):
            step.entries.ms.append(entry_id >> 64)
            step.entries.seq.append(entry_id & SEQUENCE_MAX)
            count += 1
            if count % 500 == 0:
                yield
    check_id_count(count)
    check_options(len(args) - count)
    _parse_claim_options(step, args[4 + count :])
    step.entries.SetInParent()  # The field is present even without ids.
    return step


def _parse_claim_options(step: GroupStep, options: Sequence[bytes]) -> None:
    words = iter(options)
    for word in words:
        option = word.lower()
        has_value = option in (b"idle", b"time", b"retrycount", b"lastid")
        if option == b"force":
            step.force = True
        elif option == b"justid":
            step.just_id = True
        elif not has_value or (value := next(words, None)) is None:
            raise CommandError(f"ERR Unrecognized XCLAIM option {quoted(word)}")
        elif option == b"lastid":
            step.id.CopyFrom(id_message(parse_id(value)))
        else:
            error = f"ERR Invalid {option.decode().upper()} option argument for XCLAIM"
            _set_option(step, option, parse_integer(value, error))


def _set_option(step: GroupStep, option: bytes, value: int) -> None:
    """Applies IDLE, TIME or RETRYCOUNT."""
    if option == b"idle":
        step.ClearField("time_ms")  # The last of the two wins.
        step.idle_ms = value
    elif option == b"time":
        step.time_ms = value
    elif value >= 0:
        step.retry_count = value
    else:
        step.ClearField("retry_count")
