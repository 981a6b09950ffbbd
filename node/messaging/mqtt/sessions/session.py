"""Represents a persistent session on the node that serves its connection."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from node.base.background.timing import wait_at_most
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.message import MqttMessage, record_of
from node.messaging.mqtt.sessions.calls import SessionContext
from node.messaging.mqtt.sessions.in_flight import InFlightWindow
from node.messaging.mqtt.sessions.in_flight import SessionReceiver as SessionReceiver
from node.messaging.mqtt.sessions.receipts import Inbox, ReceiptStore
from node.messaging.mqtt.sessions.writer import ProgressWriter
from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.queues.replicated.views import BrokerCall
from node.v1 import mqtt_sessions_pb2 as pb

_CLOSE_S = 5.0  # The closing report is repeated in the background afterwards.


@dataclass(slots=True, eq=False, repr=False)
class PersistentSession:
    """Serves one connection. While it is idle, it has no task, no timer and no loaded partition.

    `window` sends the stored messages to the client, and `inbox` stores those of QoS 2 from it.
    Both send their progress in *reports* to the leader of the session's partition, `group_id`.
    `epoch` identifies the connection, and fences the client's earlier ones.
    """

    context: SessionContext
    queue: NamedQueue
    group_id: int
    epoch: int
    receiver: SessionReceiver
    receipts: ReceiptStore
    on_end: Callable[[], None]
    window: InFlightWindow = field(init=False)
    is_present: bool = False  # It existed before this connection.
    unclean_epoch: int = 0  # of the latest connection that has ended without a report
    _writer: ProgressWriter = field(init=False)
    _inbox: Inbox | None = None  # Most clients never publish at QoS 2.
    _inbox_state: bytes = b""  # serialized, which takes less memory until `inbox` needs it
    _expiry_s: int = 0
    _is_started: bool = False
    _is_closing: bool = False
    _failure: RequestRefused | None = None
    _ended: asyncio.Event | None = None

    def __post_init__(self) -> None:
        address = self.context, self.group_id, self.epoch
        self._writer = ProgressWriter(*address, self._end)
        self.window = InFlightWindow(*address, self.receiver, self._writer)

    def start(self) -> None:
        """Begins to send, starting with the unacknowledged messages of earlier connections."""
        self._is_started = True
        if self._failure is not None:
            asyncio.get_running_loop().call_soon(self.receiver.lost, self._failure)
        elif not self._is_closing:
            self.window.start()

    async def enqueue(self, messages: Sequence[MqttMessage]) -> None:
        """Stores messages for this session alone, before later live ones. Raises RequestRefused."""
        queue = self.queue
        records = list(map(record_of, messages))
        encoded = [record.SerializeToString() for record in records]
        await self.context.publisher.room(self.context.router.catalog.topic_by_id(queue.topic_id))
        for outcome in await self.context.publisher.publish(
            queue.topic, queue.topic_id, records, encoded, BrokerCall()
        ):
            if isinstance(outcome, RequestRefused):
                raise outcome
        self.window.catch_up()

    async def close(self, expiry_s: int | None = None) -> bool:
        """Stores the last acknowledgements and starts the expiry, by default that of the opening.
        Returns False if that is not known to be stored."""
        if self._writer.has_ended:
            return self._failure is None
        self._ended = self._ended or asyncio.Event()
        ended = self._ended
        if not self._is_closing:
            self._is_closing = True
            self.window.stop()
            report = partial(self._writer.close, self._expiry_s if expiry_s is None else expiry_s)
            if self._inbox is None:
                report()
            else:  # The report would fence the messages that the connection has accepted.
                self._inbox.when_idle(report)
        await wait_at_most(_CLOSE_S, ended.wait())
        return ended.is_set() and self._failure is None

    # --- for the service -------------------------------------------------------------------------

    def resume(self, status: pb.MqttSessionStatus) -> None:
        """Continues from the state that the opening has returned."""
        state = status.state
        self.is_present = state.is_resumed
        self._expiry_s = state.expiry_s
        self.unclean_epoch = state.doubtful_epoch
        self._inbox_state = pb.MqttSessionState(
            received=state.received,
            received_count=state.received_count,
            is_inherited=state.is_inherited,
        ).SerializeToString()
        if not self._writer.has_ended:
            self.window.resume(status)

    def end(self, why: RequestRefused | None) -> None:
        """Ends the connection's use of the session without telling the leader."""
        self._writer.end(why)

    @property
    def inbox(self) -> Inbox:
        if self._inbox is None:
            state = pb.MqttSessionState.FromString(self._inbox_state)
            state.epoch = self.epoch
            self._inbox_state = b""
            self._inbox = Inbox(
                self.context, self.receipts, self._writer, self.queue.topic_id, state
            )
            if self._writer.has_ended:
                self._inbox.fail(self._failure or _closed())
        return self._inbox

    def _end(self, why: RequestRefused | None) -> None:
        self._failure = why
        self.window.stop()
        if self._inbox is not None:
            self._inbox.fail(why or _closed())
        self.on_end()
        if self._ended is not None:
            self._ended.set()
        if why is not None and self._is_started and not self._is_closing:
            self.receiver.lost(why)


def _closed() -> RequestRefused:
    return RequestRefused("SESSION_EXPIRED", "the connection has ended")
