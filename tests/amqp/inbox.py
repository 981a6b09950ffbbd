"""Collects the deliveries of a pika consumer."""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

from pika.adapters.blocking_connection import BlockingChannel

from tests.kafka.waiting import until


class PikaDelivery(NamedTuple):
    method: Any
    properties: Any
    body: bytes


class PikaInbox:
    def __init__(self, channel: BlockingChannel, queue: str, *, auto_ack: bool = True) -> None:
        self._connection = channel.connection
        self._arrived: deque[PikaDelivery] = deque()
        channel.basic_consume(
            queue, lambda _, *parts: self._arrived.append(PikaDelivery(*parts)), auto_ack=auto_ack
        )

    def next(self) -> PikaDelivery:
        until(lambda: self._arrived or self._connection.process_data_events(1) or self._arrived)
        return self._arrived.popleft()

    def bodies(self, count: int) -> list[bytes]:
        return [self.next().body for _ in range(count)]
