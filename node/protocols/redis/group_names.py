"""Parses the groups, consumers and entry ids that the commands of consumer groups name.

A missing key or group is reported with Redis's texts, and before errors in other arguments.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from node.api.redis_streams.groups import MISSING, GroupRef, add_ids
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import Steps, slices
from node.protocols.redis import replies
from node.protocols.redis.entry_ids import format_ids, parse_id
from node.protocols.redis.handlers import CommandError, Session
from node.protocols.redis.names import KEY_BYTES_MAX, key_of, name_of
from node.v1 import pending_pb2 as pb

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
    """Parses entry ids, with two fast paths, because an XACK may have thousands."""
    check_id_count(len(texts))
    entries = pb.EntryColumns()
    for chunk in slices(texts, _IDS_PER_STEP):
        if entries.ms:
            yield
        # Consecutive ids need only their ends parsed.
        id_range = range(parse_id(chunk[0]), parse_id(chunk[-1]) + 1)
        if id_range.stop - id_range.start == len(chunk) and list(format_ids(id_range)) == list(
            chunk
        ):
            add_ids(entries, id_range)
            continue
        # Ids of the form `digits-digits` are checked and split together.
        joined = b" ".join(chunk)
        is_usual = len(joined) < _ID_BYTES * len(chunk) and _USUAL_IDS.fullmatch(joined)
        numbers = list(map(int, joined.replace(b"-", b" ").split())) if is_usual else []
        if len(numbers) != 2 * len(chunk):
            numbers = [part for text in chunk for part in divmod(parse_id(text), 1 << 64)]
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
    """Turns the refusal for a missing key or group into NOGROUP, whose text ends with `where`.

    Commands that tell the two cases apart pass `no_key`, their error for a missing key.
    """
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
    """Raises RequestRefused if the key or the group does not exist."""
    await session.api.stream_groups.check(ref, session.new_context())


async def parse_for_group[T](session: Session, ref: GroupRef, parsing: Steps[T]) -> T:
    """Runs `parsing`. If that fails and the group is missing too, the group is reported."""
    try:
        return await session.api.work.run(parsing)
    except CommandError:
        await check_group(session, ref)
        raise
