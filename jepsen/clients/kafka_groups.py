"""Takes part in a Kafka consumer group, and reads its committed offsets."""

from __future__ import annotations

from collections.abc import Sequence
from threading import Thread

from confluent_kafka import Consumer, KafkaException, Message, TopicPartition

from jepsen.clients.consumers import CALL_TIMEOUT_S, DELIVER_TIMEOUT_MS, DELIVERED_MAX, LEASE_MS
from jepsen.clients.kafka import ClientThread, consumer_settings, failure_of, number_in, place_of
from quorumq.errors import OutcomeUnknown

_MEMBER = {
    "auto.offset.reset": "earliest",
    "session.timeout.ms": 6_000,  # the least that Kafka accepts by default
    "heartbeat.interval.ms": 300,
}
_LEAVE_S = 0.2
_DESTROY_S = 20.0


class KafkaSession:
    """Implements SessionClient. Settling records commits the offsets behind them."""

    def __init__(self, bootstrap: str, topic: str, group: str, *, assignor: str) -> None:
        self._topic = topic
        self._thread = ClientThread()
        self._places: dict[int, tuple[int, int]] = {}
        self._has_failed = False
        self._is_closed = False
        # The callback must not refer to `self`: a cycle would keep a crashed consumer alive.
        polled: list[Message] = []
        self._polled = polled

        def forget(_consumer: Consumer, revoked: list[TopicPartition]) -> None:
            lost = {partition.partition for partition in revoked}
            polled[:] = [message for message in polled if message.partition() not in lost]

        settings = _MEMBER | {"partition.assignment.strategy": assignor}
        self._consumer = Consumer(consumer_settings(bootstrap, group) | settings)
        self._consumer.subscribe([topic], on_revoke=forget)

    async def deliver(self, *, lease_ms: int = LEASE_MS) -> list[int]:
        await self._thread.call(self._poll)
        self._places = {int(number_in(message)): place_of(message) for message in self._polled}
        return [int(number_in(message)) for message in self._polled]

    async def settle(self, how: str, values: Sequence[int]) -> list[int]:
        assert how == "settle", how
        last = dict(self._places[value] for value in values)
        offsets = [TopicPartition(self._topic, p, offset + 1) for p, offset in last.items()]
        await self._thread.call(lambda: self._commit(offsets))
        return list(values)

    async def close(self) -> None:
        self._is_closed = True
        await self._thread.close(self._leave)

    async def crash(self) -> None:
        """Disappears without leaving the group, unless a failed request ends the session.

        Commits fail in ordinary rebalances. If each of those stalled the group for a session
        timeout, it would hardly consume.
        """
        if self._is_closed:
            return
        if self._has_failed:
            await self.close()
        else:
            self._is_closed = True
            await self._thread.close(self._destroy)

    def _leave(self) -> None:
        """Avoids `Consumer.close`, which can deadlock if an assignment arrives meanwhile."""
        try:
            self._consumer.unsubscribe()
            self._consumer.poll(_LEAVE_S)  # This serves the revocation, and the member then leaves.
        finally:
            self._destroy()

    def _destroy(self) -> None:
        """librdkafka's destructor can spin forever, so it runs where it cannot block the run."""
        thread = Thread(target=delattr, args=(self, "_consumer"), daemon=True)
        thread.start()
        thread.join(_DESTROY_S)

    def _poll(self) -> None:
        self._polled.clear()
        timeout_s = DELIVER_TIMEOUT_MS / 1000
        while len(self._polled) < DELIVERED_MAX:
            if (message := self._consumer.poll(timeout_s)) is None:
                return
            if error := message.error():
                self._has_failed = True
                raise failure_of(error)
            self._polled.append(message)
            timeout_s = 0

    def _commit(self, offsets: list[TopicPartition]) -> None:
        """A refusal is indeterminate, because an earlier attempt may have been stored."""
        try:
            results = self._consumer.commit(offsets=offsets, asynchronous=False)
            errors = [str(result.error) for result in results if result.error]
        except KafkaException as error:
            errors = [str(error)]
        if errors:
            self._has_failed = True
            raise OutcomeUnknown(errors[0])


class KafkaOffsetReader:
    """Reads the committed offsets of a group without joining it."""

    def __init__(self, bootstrap: str, topic: str, group: str, partitions: int) -> None:
        self._wanted = [TopicPartition(topic, partition) for partition in range(partitions)]
        self._thread = ClientThread()
        self._consumer = Consumer(consumer_settings(bootstrap, group))

    async def committed(self) -> dict[int, int]:
        """Returns the offset of each partition, or -1 where none is committed."""
        try:
            found = await self._thread.call(
                lambda: self._consumer.committed(self._wanted, timeout=CALL_TIMEOUT_S)
            )
        except KafkaException as error:
            raise OutcomeUnknown(str(error)) from None
        return {one.partition: max(-1, one.offset) for one in found if not one.error}

    async def close(self) -> None:
        await self._thread.close(self._consumer.close)
