"""The producers that the calls of `Client.send` share, one for each topic."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from quorumq.errors import QuorumqError
from quorumq.producer import Producer
from quorumq.records import RecordMetadata
from quorumq.values import Value

SENDERS_MAX = 1_000


class Senders:
    """Keeps the producers of the most recently used topics. The client closes them."""

    def __init__(self, new_producer: Callable[[str], Producer]) -> None:
        self._new_producer = new_producer
        self._producers: dict[str, Producer] = {}  # by topic, the least recently used first
        self._calls: Counter[str] = Counter()  # in progress, by topic

    async def send(
        self, topic: str, value: Value, deadline: float | None, **fields: Any
    ) -> RecordMetadata:
        """See `Client.send`."""
        self._calls[topic] += 1
        first_error: QuorumqError | None = None
        try:
            while True:
                producer = self._producer_of(topic)
                try:
                    if deadline is not None:
                        return await producer._send_until(deadline, value, **fields)
                    await producer.start()
                    return await producer.send_and_wait(value, **fields)
                except QuorumqError as error:
                    if first_error is not None and not first_error.outcome_known:
                        raise first_error from error  # The former topic may have stored the record.
                    if first_error is not None or not producer._end_if_topic_is_gone():
                        raise
                    first_error = error
        finally:
            self._calls[topic] -= 1
            if not self._calls[topic]:
                del self._calls[topic]

    def _producer_of(self, topic: str) -> Producer:
        producer = self._producers.pop(topic, None)
        if producer is None or producer.closed:
            self._make_room()
            producer = self._new_producer(topic)
        self._producers[topic] = producer
        return producer

    def _make_room(self) -> None:
        """Closes only idle producers, so there can be more than the limit while all are busy."""
        if len(self._producers) < SENDERS_MAX:
            return
        for topic, producer in list(self._producers.items()):
            # A call that timed out or was cancelled may have left its record in the buffer.
            if topic not in self._calls and not producer._send_buffered():
                producer._warn_of_losses("the call of send() ended first")
                producer.abort()
                del self._producers[topic]
            if len(self._producers) < SENDERS_MAX:
                return
