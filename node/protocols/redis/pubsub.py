"""Implements the commands of Pub/Sub. As in Redis, all databases have the same channels.

A `Form` is a kind of subscription: to a channel, a pattern or a shard channel. A `Space` is a set
of channel names; ordinary and shard channels have one each. A command may have very many arguments,
so loops over them go through `work.run`, which lets other tasks run in between.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

from node.api.channels import LiveMessage, LiveSubscription, Space, SpaceKind
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import Steps, mapped
from node.protocols.redis.command import Command
from node.protocols.redis.handlers import CommandError, EncodedParts, Reply, bad_subcommand
from node.protocols.redis.session import ClientSession, as_reply
from node.protocols.redis.subscriber import Form, push

PUBLISHING = {"publish": SpaceKind.CHANNELS, "spublish": SpaceKind.SHARD_CHANNELS}
SUBSCRIBING = frozenset(
    form.value.decode() + verb for form in Form for verb in ("subscribe", "unsubscribe")
)
# In RESP2, a subscribed client could not tell the replies to other commands from messages.
_WHILE_SUBSCRIBED = SUBSCRIBING | {"ping", "quit", "reset"}
_CONFIRMATIONS_PER_PART = 1_000


def check_allowed(session: ClientSession, command: Command) -> None:
    if session.version == 2 and session.is_subscribed and command.name not in _WHILE_SUBSCRIBED:
        raise CommandError(
            f"ERR Can't execute '{command.name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING /"
            " QUIT / RESET are allowed in this context"
        )


def _space(session: ClientSession, kind: SpaceKind) -> Space:
    return Space(kind, session.channel_rights.namespace)


def _text(name: bytes) -> str:
    """Converts a name for the broker's API. Latin-1 preserves arbitrary bytes."""
    return name.decode("latin-1")


# --- publishing


def _message(session: ClientSession, kind: SpaceKind, args: Sequence[bytes]) -> LiveMessage:
    return LiveMessage(_space(session, kind), _text(args[0]), args[1])


def start_publish(
    session: ClientSession, command: Command, request: Sequence[bytes]
) -> asyncio.Future[Any] | None:
    """Publishes at once, or returns None if the command's handler has to run."""
    message = _message(session, PUBLISHING[command.name], request[1:])
    return session.api.channels.offer(message, session.channel_rights)


async def _publish(kind: SpaceKind, session: ClientSession, args: Sequence[bytes]) -> Reply:
    message = _message(session, kind, args)
    receiver_count = await session.api.channels.queue(message, session.channel_rights)
    return await receiver_count


async def publish_all(
    session: ClientSession, requests: Sequence[tuple[Command, Sequence[bytes]]]
) -> list[Reply]:
    """Queues several PUBLISHes of an EXEC before it awaits any, and returns their replies."""
    started: list[asyncio.Future[int] | Exception] = []
    for command, request in requests:
        message = _message(session, PUBLISHING[command.name], request[1:])
        try:
            started.append(await session.api.channels.queue(message, session.channel_rights))
        except RequestRefused as refused:
            started.append(as_reply(refused))
    return [one if isinstance(one, Exception) else await one for one in started]


# --- subscribing


async def _subscribe(form: Form, session: ClientSession, args: Sequence[bytes]) -> Reply:
    """Subscribes to all names or, after a refusal, to none. Each name gets a confirmation."""
    if form is Form.SHARD and not session.may_block:
        raise CommandError("ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client")
    api = session.api
    subscriber = session.open_subscriber()
    space = _space(session, form.space_kind)
    is_pattern = form is Form.PATTERN
    new: dict[str, LiveSubscription] = {}

    def prepare(name: bytes) -> None:
        if (text := _text(name)) not in subscriber.tables[form]:
            new[text] = LiveSubscription(space, text, is_pattern, subscriber)
            new[text].on_gap = subscriber.missed_messages

    def add(name: bytes) -> bytes:
        if (subscription := new.get(_text(name))) is not None:
            subscriber.add(form, subscription)
        return push(session.version, (form.value + b"subscribe", name), subscriber.count(form))

    await api.work.run(mapped(prepare, args))
    await api.channels.check_subscribing(list(new.values()), session.channel_rights)
    try:
        confirmations = await api.work.run(mapped(add, args))
    except RequestRefused:
        await api.work.run(mapped(partial(subscriber.remove, form), new))
        raise
    await api.channels.announced()  # Other nodes should know of them before the client is told.
    return await api.work.run(_joined(confirmations))


async def _unsubscribe(form: Form, session: ClientSession, args: Sequence[bytes]) -> Reply:
    subscriber = session.open_subscriber()
    word = form.value + b"unsubscribe"

    def remove(name: str) -> bytes:
        subscriber.remove(form, name)
        return push(session.version, (word, name.encode("latin-1")), subscriber.count(form))

    if not args and not subscriber.tables[form]:
        return EncodedParts([push(session.version, (word, None), subscriber.count(form))])
    names = map(_text, args) if args else list(subscriber.tables[form])
    confirmations = await session.api.work.run(mapped(remove, names))
    return await session.api.work.run(_joined(confirmations))


def _joined(confirmations: list[bytes]) -> Steps[EncodedParts]:
    def part_from(start: int) -> bytes:
        return b"".join(confirmations[start : start + _CONFIRMATIONS_PER_PART])

    starts = range(0, len(confirmations), _CONFIRMATIONS_PER_PART)
    parts = yield from mapped(part_from, starts)
    return EncodedParts(parts)


# --- PUBSUB


async def _channels(kind: SpaceKind, session: ClientSession, args: Sequence[bytes]) -> Reply:
    if len(args) > 2:
        raise bad_subcommand("PUBSUB", args[0])
    glob = _text(args[1]) if args[1:] else "*"
    names = await session.api.channels.channels(_space(session, kind), glob, session.channel_rights)
    return await session.api.work.run(mapped(lambda name: name.encode("latin-1"), names))


async def _numsub(kind: SpaceKind, session: ClientSession, args: Sequence[bytes]) -> Reply:
    space = _space(session, kind)
    names = [_text(name) for name in args[1:]]
    counts = await session.api.channels.subscriber_counts(space, names, session.channel_rights)
    return [word for pair in zip(args[1:], counts, strict=True) for word in pair]


async def _numpat(session: ClientSession, _args: Sequence[bytes]) -> Reply:
    space = _space(session, SpaceKind.CHANNELS)
    return await session.api.channels.pattern_count(space, session.channel_rights)


_PUBSUB = (
    Command("pubsub|channels", -2, partial(_channels, SpaceKind.CHANNELS), "pubsub"),
    Command("pubsub|numsub", -2, partial(_numsub, SpaceKind.CHANNELS), "pubsub"),
    Command("pubsub|numpat", 2, _numpat, "pubsub"),
    Command("pubsub|shardchannels", -2, partial(_channels, SpaceKind.SHARD_CHANNELS), "pubsub"),
    Command("pubsub|shardnumsub", -2, partial(_numsub, SpaceKind.SHARD_CHANNELS), "pubsub"),
)
COMMANDS = (
    Command("publish", 3, partial(_publish, SpaceKind.CHANNELS), "pubsub fast"),
    Command("spublish", 3, partial(_publish, SpaceKind.SHARD_CHANNELS), "pubsub fast"),
    Command("subscribe", -2, partial(_subscribe, Form.CHANNEL), "pubsub"),
    Command("unsubscribe", -1, partial(_unsubscribe, Form.CHANNEL), "pubsub"),
    Command("psubscribe", -2, partial(_subscribe, Form.PATTERN), "pubsub"),
    Command("punsubscribe", -1, partial(_unsubscribe, Form.PATTERN), "pubsub"),
    Command("ssubscribe", -2, partial(_subscribe, Form.SHARD), "pubsub"),
    Command("sunsubscribe", -1, partial(_unsubscribe, Form.SHARD), "pubsub"),
    Command("pubsub", -2, None, subcommands=_PUBSUB),
)
