"""Counts the deliveries on a Read or Consume stream, and paces them by the caller's quota."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from node.api.access.admission import Admission
from node.api.access.ticket import Ticket
from node.api.auth.quotas import Traffic
from node.api.context import RequestContext
from node.base.rpc.call import Send
from node.v1 import wire_pb2 as wire


class DeliveryMeter:
    """Wraps the function that sends a stream's responses."""

    def __init__(self, admission: Admission, wall_ms: Callable[[], int]) -> None:
        self._quotas = admission.quotas
        self._wall_ms = wall_ms

    def send_counted(
        self, send: Send[wire.ConsumeResponse], ticket: Ticket, event: wire.ConsumeResponse
    ) -> Awaitable[None]:
        """Counts deliveries, and adds to Opened what the caller's quota allows."""
        context = ticket.context
        if event.HasField("delivery"):
            ticket.check()
            context.client.sent(event.delivery)
        elif event.HasField("opened"):
            is_limited = self._quotas.limits_connections(context.principal)
            event.opened.allows_second_connection = not is_limited
        return send(event)

    async def send_paced(
        self, send: Send[wire.ConsumeResponse], context: RequestContext, event: wire.ConsumeResponse
    ) -> None:
        """Sends an event once the quota allows it, and heartbeats until then."""
        for step_s in self.pauses(context, event):
            await send(wire.ConsumeResponse(heartbeat=self.heartbeat()))
            await asyncio.sleep(step_s)
        await send(event)

    def pauses(
        self, context: RequestContext, event: wire.ReadResponse | wire.ConsumeResponse
    ) -> Iterable[float]:
        """Returns the pauses that the caller's quota requires before this event."""
        if self._quotas.limits(context.principal, Traffic.CONSUME) and event.HasField("delivery"):
            return self._quotas.pauses(context.principal, Traffic.CONSUME, event.ByteSize())
        return ()

    def heartbeat(self) -> wire.Heartbeat:
        """Returns what a paused stream sends, so that its client does not time out."""
        return wire.Heartbeat(sent_at_ms=self._wall_ms())
