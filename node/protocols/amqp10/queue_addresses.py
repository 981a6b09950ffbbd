"""Resolves the addresses of the form /queues/NAME."""

from __future__ import annotations

from urllib.parse import unquote

from node.protocols.amqp.queues import find_queue
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.consuming import QueueSource
from node.protocols.amqp10.publishing import ExchangeTarget
from node.protocols.amqp10.termini import Resolver, SourceLink, TargetLink


class QueueResolver(Resolver):
    """Attaches links to named queues."""

    async def target(self, link: TargetLink) -> ExchangeTarget | None:
        if not (name := _queue_name(link.attach.target)):
            return None
        target = ExchangeTarget(link, lambda _: ("", name))
        await target.start()
        return target

    async def source(self, link: SourceLink) -> QueueSource | None:
        if not (name := _queue_name(link.attach.source)):
            return None
        source = QueueSource(link, await find_queue(link.peer.parts.api, link.peer, name))
        await source.start()
        return source


def _queue_name(terminus: object) -> str:
    address = (terminus.address or "") if isinstance(terminus, p.Source | p.Target) else ""
    return unquote(address.removeprefix("/queues/")) if address.startswith("/queues/") else ""
