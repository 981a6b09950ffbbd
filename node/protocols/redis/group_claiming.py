"""Implements XCLAIM and XAUTOCLAIM, which move idle pending entries to another consumer.

Each is parsed into a `GroupStep`, which the partition applies.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import islice

from node.api.redis_streams.entries import SEQUENCE_MAX, UNRESERVED_BYTES_MAX
from node.api.redis_streams.groups import READ_ENTRIES_MAX, StepReply, id_message, id_of, ids_of
from node.base.work.steps import Steps, mapped
from node.protocols.redis.entry_ids import ID_US, format_id, parse_id, parse_range
from node.protocols.redis.group_names import (
    IDS_MAX,
    check_id_count,
    consumer_name,
    group_ref,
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
)
from node.v1.pending_pb2 import GroupStep

_COUNT, _COUNT_MAX = 100, INTEGER_MAX // 16
_BAD_COUNT = "ERR COUNT must be > 0"


async def xclaim(session: Session, args: Sequence[bytes]) -> Reply:
    ref = group_ref(session, args[0], args[1])
    with requiring_group(args[0], args[1]):
        step = await parse_for_group(session, ref, _parse_claim(args))
        outcome = await session.api.stream_groups.step(ref, step, session.new_context(), session)
    return await _claimed(session, outcome, step)


async def xautoclaim(session: Session, args: Sequence[bytes]) -> Reply:
    step, words = _new_step(GroupStep.KIND_AUTO_CLAIM, args, "XAUTOCLAIM"), iter(args[5:])
    step.id.CopyFrom(id_message(parse_range(args[4], b"+")[0]))
    step.count = _COUNT
    for word in words:
        if word.lower() == b"justid":
            step.just_id = True
        elif word.lower() != b"count" or (value := next(words, None)) is None:
            raise CommandError(SYNTAX)
        elif 0 < (count := parse_integer(value, _BAD_COUNT)) <= _COUNT_MAX:
            step.count = min(count, READ_ENTRIES_MAX)
        else:
            raise CommandError(_BAD_COUNT)
    ref = group_ref(session, args[0], args[1])
    with requiring_group(args[0], args[1]):
        outcome = await session.api.stream_groups.step(ref, step, session.new_context(), session)
    result = outcome.result
    return [
        format_id(id_of(result.next)),
        await _claimed(session, outcome, step),
        list(map(format_id, ids_of(result.deleted))),
    ]


async def _claimed(session: Session, outcome: StepReply, step: GroupStep) -> Reply:
    if step.just_id:
        return await session.api.work.run(mapped(format_id, ids_of(outcome.result.entries), ID_US))
    if outcome.size > UNRESERVED_BYTES_MAX:
        await session.await_room()
    return await session.api.work.run(delivered_entries(outcome, step))


def _new_step(kind: GroupStep.Kind, args: Sequence[bytes], command: str) -> GroupStep:
    min_idle_ms = parse_integer(args[3], f"ERR Invalid min-idle-time argument for {command}")
    return GroupStep(kind=kind, consumer=consumer_name(args[2]), min_idle_ms=max(0, min_idle_ms))


def _parse_claim(args: Sequence[bytes]) -> Steps[GroupStep]:
    step, count = _new_step(GroupStep.KIND_CLAIM, args, "XCLAIM"), 0
    with suppress(CommandError):  # The options begin with the first argument that is no id.
        for entry_id in map(parse_id, islice(args, 4, 4 + IDS_MAX + 1)):
            step.entries.ms.append(entry_id >> 64)
            step.entries.seq.append(entry_id & SEQUENCE_MAX)
            if not (count := count + 1) % 500:
                yield 500 * ID_US
    check_id_count(count)
    check_options(len(args) - count)
    words = iter(args[4 + count :])
    for word in words:
        option = word.lower()
        has_value = option in (b"idle", b"time", b"retrycount", b"lastid")
        if option in (b"force", b"justid"):
            step.force |= option == b"force"
            step.just_id |= option == b"justid"
        elif not has_value or (value := next(words, None)) is None:
            raise CommandError(f"ERR Unrecognized XCLAIM option {quoted(word)}")
        elif option == b"lastid":
            step.id.CopyFrom(id_message(parse_id(value)))
        else:
            error = f"ERR Invalid {option.decode().upper()} option argument for XCLAIM"
            _set_option(step, option, parse_integer(value, error))
    step.entries.SetInParent()
    return step


def _set_option(step: GroupStep, option: bytes, value: int) -> None:
    if option == b"idle":
        step.ClearField("time_ms")  # The last of the two wins.
        step.idle_ms = value
    elif option == b"time":
        step.time_ms = value
    elif value >= 0:
        step.retry_count = value
    else:
        step.ClearField("retry_count")
