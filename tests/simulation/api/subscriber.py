"""Acts as the client of a `BrokerApi.consume` session."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count

from node.base.rpc.errors import RequestRefused
from quorumq.v1 import messaging_pb2 as pb

_HEARTBEAT_INTERVAL_S = 1.0


class Subscriber:
    """Yields the session's events except heartbeats, and raises RequestRefused when it fails."""

    def __init__(self, request):
        self.opened = None
        self._commands = asyncio.Queue()
        self._events = asyncio.Queue()
        self._settle_ids = count(1)
        self.send(open=request)

    def __aiter__(self):
        return self

    async def __anext__(self):
        event = await self._events.get()
        if isinstance(event, RequestRefused):
            raise event
        return event

    def send(self, **command):
        self._commands.put_nowait(pb.ConsumeRequest(**command))

    def settle(self, settlements):
        """Returns the `settle_id` of the `settled` event."""
        settle = pb.Settle(settle_id=next(self._settle_ids), settlements=settlements)
        self.send(settle=settle)
        return settle.settle_id

    async def run(self, api, context):
        try:
            await api.consume(self._requests(), self._receive, context)
            raise RequestRefused("SESSION_EXPIRED", "the session is closed")
        except RequestRefused as refused:
            self._events.put_nowait(refused)

    async def _requests(self):
        while True:
            try:
                async with asyncio.timeout(_HEARTBEAT_INTERVAL_S):
                    command = await self._commands.get()
            except TimeoutError:
                command = pb.ConsumeRequest(heartbeat={})
            yield command

    async def _receive(self, event):
        if not event.HasField("heartbeat"):
            self._events.put_nowait(event)


@asynccontextmanager
async def subscribe(api, request, context):
    """Opens a session. On exit, queued commands complete and unsettled records are released."""
    subscriber = Subscriber(request)
    session = asyncio.create_task(subscriber.run(api, context))
    try:
        subscriber.opened = (await anext(subscriber)).opened
        yield subscriber
    finally:
        subscriber.send(close={})
        await session
