"""A session of a consumer, as one process of a workload has it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol
from uuid import uuid4

import quorumq
from jepsen.clients.stubs import NUMBER_HEADER, Stubs, records_of
from quorumq.errors import LeaseLost, OutcomeUnknown
from quorumq.v1 import messaging_pb2

DELIVER_TIMEOUT_MS = 1_000
DELIVERED_MAX = 100
SESSION_TIMEOUT_MS = 10_000
WINDOW_RECORDS = 200
LEASE_MS = 30_000
SHORT_LEASE_MS = 1_000
CALL_TIMEOUT_S = 10.0  # far below it: who still waits for an answer still holds the records

_SAY: Mapping[str, Callable[[quorumq.ConsumedRecord], None]] = {
    "settle": quorumq.ConsumedRecord.ack,
    "retry": quorumq.ConsumedRecord.retry,
    "release": quorumq.ConsumedRecord.release,
    "dead-letter": quorumq.ConsumedRecord.dead_letter,
}


_ACTIONS = {
    "settle": messaging_pb2.Settlement(ack=messaging_pb2.Acknowledge()),
    "retry": messaging_pb2.Settlement(retry=messaging_pb2.Retry()),
    "release": messaging_pb2.Settlement(release=messaging_pb2.Release()),
    "dead-letter": messaging_pb2.Settlement(dead_letter=messaging_pb2.DeadLetter()),
}
_ACCEPTED = (
    messaging_pb2.SETTLEMENT_OUTCOME_SETTLED,
    messaging_pb2.SETTLEMENT_OUTCOME_ALREADY_SETTLED,
)


def number_of(record: quorumq.Record | quorumq.ConsumedRecord) -> bytes:
    """Returns the value, or the header that identifies a tombstone."""
    number = record.value or record.header_map[NUMBER_HEADER]
    assert isinstance(number, bytes)
    return number


class SessionClient(Protocol):
    """Of one process. Errors are QuorumqError."""

    async def deliver(self, *, lease_ms: int = LEASE_MS) -> list[int]:
        """Values of records that the session holds from now on; after a while, none. `lease_ms`:
        for how long, if it does not hold them as long as it lives."""

    async def settle(self, how: str, values: Sequence[int]) -> list[int]:
        """`how` is `settle`, `retry`, `release` or `dead-letter`. Returns those for which it was
        accepted."""

    async def close(self) -> None:
        """In order: what it holds comes to others at once."""

    async def crash(self) -> None:
        """Without a word: others get what it holds when its time is over."""


class LibrarySession:
    """By the Python client library: a stream, and leases that last as long as the session."""

    def __init__(self, client: quorumq.Client, topic: str, subscription: str) -> None:
        self._client = client
        self._consumer = client.consumer(
            topic,
            subscription,
            window_records=WINDOW_RECORDS,
            session_timeout_ms=SESSION_TIMEOUT_MS,
        )
        self._held: dict[int, quorumq.ConsumedRecord] = {}

    async def deliver(self, *, lease_ms: int = LEASE_MS) -> list[int]:
        records = await self._consumer.getmany(DELIVERED_MAX, timeout_ms=DELIVER_TIMEOUT_MS)
        values = [int(number_of(record)) for record in records]
        self._held |= dict(zip(values, records, strict=True))
        return values

    def held(self, value: int) -> quorumq.ConsumedRecord:
        return self._held[value]

    async def settle(self, how: str, values: Sequence[int]) -> list[int]:
        # A record that came twice is an anomaly, which the history tells; it is settled once.
        records = {value: self._held.pop(value) for value in values if value in self._held}
        for record in records.values():
            _SAY[how](record)
        accepted = []
        for value, record in records.items():
            try:
                await record.settled()
            except LeaseLost as lost:
                if not lost.outcome_known:
                    raise
                continue
            accepted.append(value)
        return accepted

    async def close(self) -> None:
        await self._consumer.close()

    async def crash(self) -> None:
        await self._client.connection.close()


class StubsSession:
    """By generated stubs: Pull and Ack, each asked once. Its leases have a time of their own."""

    def __init__(self, stubs: Stubs, topic: str, subscription: str) -> None:
        self._stubs = stubs
        self._topic = topic
        self._subscription = subscription
        self._session_id: str | None = None
        self._receipts: dict[int, str] = {}

    async def deliver(self, *, lease_ms: int = LEASE_MS) -> list[int]:
        request = messaging_pb2.PullRequest(
            topic=self._topic,
            subscription=self._subscription,
            session_id=self._session_id,
            request_id=str(uuid4()),
            max_records=DELIVERED_MAX,
            wait_ms=DELIVER_TIMEOUT_MS,
            lease_ms=lease_ms,
        )
        answer = await self._stubs.call("Pull", request, timeout_s=CALL_TIMEOUT_S)
        self._session_id = answer.session_id
        got = []
        for delivery in answer.deliveries:
            values = dict(records_of(delivery))
            ranges = [range(part.first, part.last + 1) for part in delivery.ranges]
            offsets = [offset for part in ranges for offset in part if offset in values]
            got += list(zip((int(values[o]) for o in offsets), delivery.receipts, strict=True))
        self._receipts |= dict(got)
        return [value for value, _ in got]

    async def settle(self, how: str, values: Sequence[int]) -> list[int]:
        settlement = messaging_pb2.Settlement()
        settlement.CopyFrom(_ACTIONS[how])
        settlement.receipts.extend(self._receipts.pop(value) for value in values)
        request = messaging_pb2.AckRequest(settlements=[settlement])
        answer = await self._stubs.call("Ack", request, timeout_s=CALL_TIMEOUT_S)
        results = list(zip(values, answer.results, strict=True))
        if unknown := [result.error for _, result in results if result.HasField("error")]:
            raise OutcomeUnknown(unknown[0].message)
        return [value for value, result in results if result.outcome in _ACCEPTED]

    async def close(self) -> None:
        """It holds nothing that was not settled."""
        await self._stubs.close()

    async def crash(self) -> None:
        await self._stubs.close()
