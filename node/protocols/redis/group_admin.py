"""Implements the subcommands of XGROUP. Their `args` are `SUBCOMMAND key group ...`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext

from node.api.redis_streams.groups import id_message
from node.base.rpc.errors import RequestRefused, ignoring
from node.protocols.redis.entry_ids import parse_id
from node.protocols.redis.entry_reading import key_checked_first
from node.protocols.redis.group_names import check_group, consumer_name, group_ref, requiring_group
from node.protocols.redis.handlers import (
    OK,
    CommandError,
    Reply,
    Session,
    bad_subcommand,
    is_missing,
    parse_integer,
)
from node.v1.pending_pb2 import GroupStep

_NO_KEY = (
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use"
    " the MKSTREAM option to create an empty stream automatically."
)
_CREATE_ARGS_MAX = 7


async def xgroup_create(session: Session, args: Sequence[bytes]) -> Reply:
    step = GroupStep(kind=GroupStep.KIND_CREATE)
    key = args[1]
    makes_stream = _parse_options(args, step)
    async with nullcontext() if makes_stream else key_checked_first(session, key, _NO_KEY):
        _parse_position(args, step, is_complete=len(args) <= _CREATE_ARGS_MAX)
    api = session.api.stream_groups
    ref = group_ref(session, key, args[2])
    with requiring_group(key, args[2], _NO_KEY):
        try:
            is_new = await api.create(ref, step, session.new_context())
        except RequestRefused as refused:
            if not (makes_stream and is_missing(refused)):
                raise
            await session.create_stream(key)
            is_new = await api.create(ref, step, session.new_context())
    if not is_new:
        raise CommandError("BUSYGROUP Consumer Group name already exists")
    return OK


async def xgroup_setid(session: Session, args: Sequence[bytes]) -> Reply:
    step = GroupStep(kind=GroupStep.KIND_SET_ID)
    ref = group_ref(session, args[1], args[2])
    _parse_options(args, step)
    with requiring_group(args[1], args[2], _NO_KEY):
        try:
            _parse_position(args, step, is_complete=len(args) in (4, 6))
        except CommandError:
            await check_group(session, ref)
            raise
        await session.api.stream_groups.step(ref, step, session.new_context())
    return OK


async def xgroup_destroy(session: Session, args: Sequence[bytes]) -> Reply:
    ref = group_ref(session, args[1], args[2])
    with requiring_group(args[1], args[2], _NO_KEY), ignoring("SUBSCRIPTION_NOT_FOUND"):
        await session.api.stream_groups.destroy(ref, session.new_context())
        return 1
    return 0


async def xgroup_consumer(session: Session, args: Sequence[bytes]) -> Reply:
    """Implements CREATECONSUMER and DELCONSUMER."""
    creates = args[0].lower() == b"createconsumer"
    kind = GroupStep.KIND_CREATE_CONSUMER if creates else GroupStep.KIND_DELETE_CONSUMER
    ref = group_ref(session, args[1], args[2])
    step = GroupStep(kind=kind, consumer=consumer_name(args[3]))
    with requiring_group(args[1], args[2], _NO_KEY):
        return (await session.api.stream_groups.step(ref, step, session.new_context())).result.count


def _parse_options(args: Sequence[bytes], step: GroupStep) -> bool:
    """Stores ENTRIESREAD in `step`, and returns whether MKSTREAM was given."""
    makes_stream = False
    words = iter(args[4:])
    for word in words:
        if word.lower() == b"mkstream" and step.kind == GroupStep.KIND_CREATE:
            makes_stream = True
        elif word.lower() != b"entriesread" or (value := next(words, None)) is None:
            raise bad_subcommand("XGROUP", args[0])
        elif (entries_read := parse_integer(value)) < -1:
            raise CommandError("ERR value for ENTRIESREAD must be positive or -1")
        elif entries_read == -1:
            step.ClearField("entries_read")
        else:
            step.entries_read = entries_read
    return makes_stream


def _parse_position(args: Sequence[bytes], step: GroupStep, *, is_complete: bool) -> None:
    """Stores the group's last delivered id in `step`. It stays unset for `$`, the stream's end."""
    if not is_complete:
        raise bad_subcommand("XGROUP", args[0])
    if args[3] != b"$":
        step.id.CopyFrom(id_message(parse_id(args[3], strict=step.kind == GroupStep.KIND_CREATE)))
