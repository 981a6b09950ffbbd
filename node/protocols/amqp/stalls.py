"""Reports a consumer that a limit of the broker, and not its prefetch count, has stopped."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from node.base.rpc.errors import RequestRefused
from node.protocols.amqp import methods as m
from node.protocols.amqp.deliveries import ChannelConsumer
from node.protocols.amqp.errors import precondition_failed
from node.protocols.amqp.parts import ChannelLink

STALLED_S_MAX = 60
_CHECK_S = 2


async def watch_for_stall(
    channel: ChannelLink, consumer: ChannelConsumer, is_watched: Callable[[], bool]
) -> None:
    """Closes the channel if ready messages are withheld from a consumer that settles nothing.

    Any of several limits may be the cause, some of them at the queue's leader. A consumer that is
    merely slow continues, because each settlement makes room.
    """
    stalled_s, before = 0, (0, 0)
    while is_watched():
        now = consumer.unacknowledged, consumer.settled
        if now == before and consumer.wanted() and await _has_ready(consumer):
            stalled_s += _CHECK_S
        else:
            stalled_s, before = 0, now
        if stalled_s >= STALLED_S_MAX and is_watched():
            text = (
                f"consumer '{consumer.tag}' has {consumer.unacknowledged} unacknowledged messages,"
                f" can be given no more, and has acknowledged none for {STALLED_S_MAX} s"
            )
            channel.fail(precondition_failed(text), m.BasicConsume)
            return
        assert consumer.consumption is not None
        consumer.consumption.wake()  # Other channels may have made room on the node.
        await asyncio.sleep(_CHECK_S)


async def _has_ready(consumer: ChannelConsumer) -> bool:
    try:
        return await consumer.source.count_ready() > 0
    except RequestRefused:  # The queue has no leader, which explains the pause.
        return False
