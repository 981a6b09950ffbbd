"""Buffers what a transaction sends, and divides it into the steps that nodes accept."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from quorumq.connection import Connection
from quorumq.errors import RecordTooLarge
from quorumq.v1 import records_pb2
from quorumq.v1.transactions_pb2 import TransactRequest

STEP_BYTES = 900_000  # This leaves room below nginx's default limit of 1 MiB for the framing.
STEP_ITEMS_MAX = 10_000  # Nodes accept twice as many, but only this many records in one batch.
_PUBLISHED_TOGETHER_MAX = 1_000
_RECORD_BYTES_MAX = 16 << 20  # No topic accepts more.


@dataclass(slots=True)
class _Run:
    """Holds consecutive records for one topic, as elements of a serialized RecordList."""

    topic: str
    partition: int | None
    records: list[bytes] = field(default_factory=list)

    def batches(self, bytes_max: int) -> Iterator[list[bytes]]:
        if sum(map(len, self.records)) <= bytes_max:
            yield self.records
            return
        batch: list[bytes] = []
        size = 0
        for record in self.records:
            if batch and size + len(record) > bytes_max:
                yield batch
                batch, size = [], 0
            batch.append(record)
            size += len(record)
        yield batch


class Step:
    """Collects the work of one request. Records for topics join `request` in `finish`."""

    def __init__(self) -> None:
        self.request = TransactRequest()
        self.size = 0
        self.items = 0
        self._runs: list[_Run] = []
        self._open_runs: dict[str, dict[int | None, _Run]] = {}  # by topic and partition

    def add_record(self, topic: str, partition: int | None, framed: bytes) -> None:
        runs = self._open_runs.get(topic)
        run = None if runs is None else runs.get(partition)
        if run is None:
            # A record whose partition the node chooses may belong behind any earlier record.
            if runs is None or partition is None or None in runs:
                runs = self._open_runs[topic] = {}
            run = runs[partition] = _Run(topic, partition)
            self._runs.append(run)
        run.records.append(framed)

    def add_message(self, namespace: str, exchange: str, record: records_pb2.Record) -> None:
        publishes = self.request.publishes
        last = publishes[-1] if publishes else None
        if (
            last is None
            or (last.namespace, last.exchange) != (namespace, exchange)
            or len(last.records) == _PUBLISHED_TOGETHER_MAX
        ):
            last = publishes.add(namespace=namespace, exchange=exchange)
        last.records.append(record)

    async def finish(self, connection: Connection, *, timeout_s: float) -> TransactRequest:
        """Returns the request, with batches that their topics accept. Raises TopicNotFound."""
        for run in self._runs:
            bytes_max = _RECORD_BYTES_MAX
            if len(run.records) > 1:
                route = await connection.known_topic(run.topic, timeout_s=timeout_s)
                bytes_max = route.batch_bytes_max
            for records in run.batches(bytes_max):
                batch = self.request.records.add(topic=run.topic, partition=run.partition).batch
                batch.record_count = len(records)
                batch.records.MergeFromString(b"".join(records))
        return self.request


class StepBuffer:
    """Holds the steps that are not confirmed: the `sealed` ones, and the one that is filling."""

    def __init__(self) -> None:
        self.sealed: deque[Step] = deque()
        self.current = Step()

    def reserve(self, size: int, items: int = 1) -> Step:
        """Returns the step to which the caller must add so much. Raises RecordTooLarge."""
        step = self.current
        if step.size + size > STEP_BYTES or step.items + items > STEP_ITEMS_MAX:
            if size > _RECORD_BYTES_MAX + STEP_BYTES:
                raise RecordTooLarge(f"the record has {size} bytes, which no topic allows")
            if step.items:
                step = self.seal()
        step.size += size
        step.items += items
        return step

    def seal_empty(self) -> None:
        """Adds a step without work, and keeps buffering the current one."""
        self.sealed.append(Step())

    def seal(self) -> Step:
        """Ends the current step, and returns the next one."""
        self.sealed.append(self.current)
        self.current = Step()
        return self.current
