"""Executes the methods that manage exchanges, queues and bindings, and waits out elections."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from node.base.background.timing import backoff_s, retry
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp import methods as m
from node.protocols.amqp.declarations import stripped
from node.protocols.amqp.exchanges import ExchangeMethods
from node.protocols.amqp.method_codec import AmqpMethod
from node.protocols.amqp.parts import AmqpParts, ChannelLink
from node.protocols.amqp.queues import QueueMethods

RETRY_S_MAX = 30.0
_PAUSE_S_MIN = 0.05
_PAUSE_S_MAX = 1.0


class TopologyMethods:
    """Serves all channels of a node."""

    def __init__(self, parts: AmqpParts) -> None:
        self._parts = parts
        self._queues = QueueMethods(parts)
        exchanges = ExchangeMethods(parts)
        self._handlers: dict[type[AmqpMethod], Callable[..., Awaitable[AmqpMethod]]] = {
            m.ExchangeDeclare: exchanges.declare,
            m.ExchangeDelete: exchanges.delete,
            m.ExchangeBind: exchanges.bind,
            m.ExchangeUnbind: exchanges.unbind,
            m.QueueBind: exchanges.bind_queue,
            m.QueueUnbind: exchanges.unbind_queue,
            m.QueueDeclare: self._queues.declare,
            m.QueuePurge: self._queues.purge,
            m.QueueDelete: self._queues.delete,
        }

    def handles(self, method: AmqpMethod) -> bool:
        return type(method) in self._handlers

    async def handle(self, channel: ChannelLink, method: AmqpMethod) -> None:
        counted = method.queue if isinstance(method, m.QueueDeclare) and method.passive else ""
        await channel.catch_up(counted)
        if channel.has_failed:
            return
        extra_arguments: list[Any] = []
        if isinstance(method, m.QueueDeclare):  # Every attempt must use the same generated name.
            name = stripped(method.queue)
            if not name and not method.passive:
                name = self._parts.new_queue_name(channel.connection.context)
            extra_arguments.append(name)
        answer = await retrying(
            partial(self._handlers[type(method)], channel, method, *extra_arguments)
        )
        if not getattr(method, "nowait", False):
            channel.send_method(answer)


async def retrying[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeats a call while the cluster is unavailable, because AMQP has no retriable error."""

    def is_temporary(refused: RequestRefused) -> bool:
        may_succeed = refused.error.retriable or refused.reason == "OUTCOME_UNKNOWN"
        return may_succeed and refused.reason != "NODE_DRAINING"

    def pause_s(_refused: RequestRefused, failures: int) -> float:
        return backoff_s(failures, _PAUSE_S_MIN, _PAUSE_S_MAX)

    deadline = Deadline(RETRY_S_MAX)
    return await retry(call, deadline, on=RequestRefused, when=is_temporary, pause_s=pause_s)
