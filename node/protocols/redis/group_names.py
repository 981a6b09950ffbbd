"""Finds the group that a command names, and reports a missing one as Redis does."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

from node.api.redis_streams.groups import MISSING, GroupRef, add_ids
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import STEP_US, Steps, slices
from node.protocols.redis import replies
from node.protocols.redis.entry_ids import format_ids, parse_id
from node.protocols.redis.handlers import CommandError, Session
from node.protocols.redis.names import KEY_BYTES_MAX, key_of, name_of
from node.v1 import pending_pb2 as pb

T = TypeVar("T")

CONSUMER_NAME_BYTES_MAX = 1_000
IDS_MAX = 100_000  # in one command

_IDS_PER_STEP = 1_000
_ID_BYTES = 40
_USUAL_IDS = re.compile(rb"[0-9]{1,19}-[0-9]{1,19}(?: [0-9]{1,19}-[0-9]{1,19})*+")


def group_ref(session: Session, key: bytes, group: bytes) -> GroupRef:
    return GroupRef(*session.stream(key), name_of(group))


def group_name(subscription: str) -> bytes:
    name = key_of(subscription)
    return subscription.encode() if name is None else name


def consumer_name(name: bytes) -> bytes:
    if len(name) > CONSUMER_NAME_BYTES_MAX:
        raise CommandError(f"ERR a consumer name has at most {CONSUMER_NAME_BYTES_MAX} bytes")
    return name


def parse_entries(texts: Sequence[bytes]) -> Steps[pb.EntryColumns]:
    """Converts ids in their usual form many at a time, because XACK may have thousands."""
    check_id_count(len(texts))
    entries = pb.EntryColumns()
    for some in slices(texts, _IDS_PER_STEP):
        if entries.ms:
            yield STEP_US
        run = range(parse_id(some[0]), parse_id(some[-1]) + 1)
        if run.stop - run.start == len(some) and list(format_ids(run)) == list(some):
            add_ids(entries, run)
            continue
        joined = b" ".join(some)
        is_usual = len(joined) < _ID_BYTES * len(some) and _USUAL_IDS.fullmatch(joined)
        numbers = list(map(int, joined.replace(b"-", b" ").split())) if is_usual else []
        if len(numbers) != 2 * len(some):
            numbers = [part for text in some for part in divmod(parse_id(text), 1 << 64)]
        entries.ms.extend(numbers[::2])
        entries.seq.extend(numbers[1::2])
    return entries


def check_id_count(count: int) -> None:
    if count > IDS_MAX:
        raise CommandError(f"ERR a command takes at most {IDS_MAX} IDs")


def quoted(name: bytes) -> str:
    return f"'{replies.quoted(name, KEY_BYTES_MAX)}'"


@contextmanager
def requiring_group(key: bytes, group: bytes, no_key: str = "", where: str = "") -> Iterator[None]:
    """Converts the refusal for a missing key or group. With `no_key`, each has its own error."""
    try:
        yield
    except RequestRefused as refused:
        if refused.reason not in MISSING:
            raise
        if not no_key:
            text = f"NOGROUP No such key {quoted(key)} or consumer group {quoted(group)}{where}"
            raise CommandError(text) from None
        if refused.reason != "SUBSCRIPTION_NOT_FOUND":
            raise CommandError(no_key) from None
        text = f"NOGROUP No such consumer group {quoted(group)} for key name {quoted(key)}"
        raise CommandError(text) from None


async def check_group(session: Session, ref: GroupRef) -> None:
    """Redis checks the group before it parses most arguments, so their errors come second."""
    await session.api.stream_groups.check(ref, session.new_context())


async def parse_for_group(session: Session, ref: GroupRef, parsing: Steps[T]) -> T:
    try:
        return await session.api.work.run(parsing)
    except CommandError:
        await check_group(session, ref)
        raise
