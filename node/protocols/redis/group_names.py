"""Finds the group that a command names, and reports a missing one as Redis does."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from node.api.stream_groups import MISSING, GroupRef
from node.protocols.redis import replies
from node.protocols.redis.entry_ids import parse_id
from node.protocols.redis.handlers import CommandError, Session
from node.protocols.redis.names import KEY_BYTES_MAX, key_of, name_of
from node.rpc.errors import RequestRefused
from node.v1 import pending_pb2 as pb

CONSUMER_NAME_BYTES_MAX = 1_000
IDS_MAX = 100_000  # in one command

_SEQ_MASK = (1 << 64) - 1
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


def parse_entries(texts: Sequence[bytes]) -> pb.EntryColumns:
    """Converts ids in their usual form all at once, because XACK may have thousands."""
    if len(texts) <= IDS_MAX and _USUAL_IDS.fullmatch(joined := b" ".join(texts)):
        numbers = list(map(int, joined.replace(b"-", b" ").split()))
        if len(numbers) == 2 * len(texts):
            return pb.EntryColumns(ms=numbers[::2], seq=numbers[1::2])
    return entries_of([parse_id(text) for text in texts])


def entries_of(ids: Sequence[int]) -> pb.EntryColumns:
    if len(ids) > IDS_MAX:
        raise CommandError(f"ERR a command takes at most {IDS_MAX} IDs")
    return pb.EntryColumns(ms=[n >> 64 for n in ids], seq=[n & _SEQ_MASK for n in ids])


def quoted(name: bytes) -> str:
    return f"'{replies.quoted(name, KEY_BYTES_MAX)}'"


def no_key_or_group(key: bytes, group: bytes, where: str = "") -> CommandError:
    return CommandError(
        f"NOGROUP No such key {quoted(key)} or consumer group {quoted(group)}{where}"
    )


@contextmanager
def requiring_group(key: bytes, group: bytes, no_key: str = "") -> Iterator[None]:
    """Converts the refusal for a missing key or group. With `no_key`, each has its own error."""
    try:
        yield
    except RequestRefused as refused:
        if refused.reason not in MISSING:
            raise
        if not no_key:
            raise no_key_or_group(key, group) from None
        if refused.reason != "SUBSCRIPTION_NOT_FOUND":
            raise CommandError(no_key) from None
        text = f"NOGROUP No such consumer group {quoted(group)} for key name {quoted(key)}"
        raise CommandError(text) from None


async def check_group(session: Session, ref: GroupRef) -> None:
    """Redis looks for the group before it parses most arguments, so their errors come second."""
    await session.api.stream_groups.check(ref, session.new_context())
