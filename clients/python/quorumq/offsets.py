"""Offsets of partitions and positions of subscriptions, asked for many partitions at a time.

An answer has a result per partition, and each may be an error of its own: a partition that has no
leader just now is asked again, and the others are not.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple, Protocol

from quorumq import methods
from quorumq.channel import Method
from quorumq.connection import Connection, backoff_s
from quorumq.errors import OutcomeUnknown, from_message
from quorumq.v1 import admin_pb2, errors_pb2, messaging_pb2


class Time(NamedTuple):
    """A start position: the first record at or after `ms` milliseconds since the Unix epoch."""

    ms: int


Start = Literal["earliest", "latest"] | int | Time


class _Result(Protocol):
    @property
    def partition(self) -> int: ...
    @property
    def error(self) -> errors_pb2.Error: ...
    def HasField(self, field_name: Literal["error"]) -> bool: ...


def start_position(start: Start) -> messaging_pb2.StartPosition:
    if isinstance(start, Time):
        return messaging_pb2.StartPosition(time_ms=start.ms)
    if isinstance(start, int):
        return messaging_pb2.StartPosition(offset=start)
    if start == "earliest":
        return messaging_pb2.StartPosition(earliest=messaging_pb2.Earliest())
    if start == "latest":
        return messaging_pb2.StartPosition(latest=messaging_pb2.Latest())
    raise ValueError(f"start must be 'earliest', 'latest', an offset or a Time, not {start!r}")


async def list_offsets(
    connection: Connection,
    topic: str,
    starts: Mapping[int, Start],
    *,
    topic_id: str | None = None,
    by_created: bool,
    include_uncommitted: bool = False,
    timeout_s: float,
) -> dict[int, admin_pb2.OffsetResult]:
    """The offsets of places, by partition."""
    by = messaging_pb2.TIME_BY_CREATED if by_created else messaging_pb2.TIME_BY_UNSPECIFIED
    queries = {
        partition: admin_pb2.OffsetQuery(
            partition=partition,
            start=start_position(start),
            include_uncommitted=include_uncommitted,
        )
        for partition, start in starts.items()
    }

    def request(partitions: Sequence[int]) -> admin_pb2.ListOffsetsRequest:
        return admin_pb2.ListOffsetsRequest(
            topic=topic, topic_id=topic_id, queries=[queries[p] for p in partitions], by=by
        )

    return await _ask(
        connection,
        methods.LIST_OFFSETS,
        request,
        lambda response: response.results,
        list(queries),
        timeout_s=timeout_s,
    )


async def commit(
    connection: Connection,
    topic: str,
    subscription: str,
    positions: Mapping[int, int],
    *,
    topic_id: str,
    metadata: str,
    timeout_s: float,
) -> None:
    """Store positions of a stream subscription."""

    def request(partitions: Sequence[int]) -> messaging_pb2.CommitRequest:
        return messaging_pb2.CommitRequest(
            topic=topic,
            topic_id=topic_id,
            subscription=subscription,
            positions=[
                messaging_pb2.CommitPosition(partition=p, position=positions[p], metadata=metadata)
                for p in partitions
            ],
        )

    await _ask(
        connection,
        methods.COMMIT,
        request,
        lambda response: response.results,
        list(positions),
        timeout_s=timeout_s,
    )


async def get_positions(
    connection: Connection,
    topic: str,
    subscription: str,
    partitions: Sequence[int],
    *,
    timeout_s: float,
) -> dict[int, messaging_pb2.PartitionPosition]:
    """Of a stream subscription, by partition. No partitions given = all."""

    def request(partitions: Sequence[int]) -> messaging_pb2.GetPositionsRequest:
        return messaging_pb2.GetPositionsRequest(
            topic=topic, subscription=subscription, partitions=partitions
        )

    return await _ask(
        connection,
        methods.GET_POSITIONS,
        request,
        lambda response: response.positions,
        partitions,
        timeout_s=timeout_s,
    )


async def _ask[Q, R, A: _Result](
    connection: Connection,
    method: Method[Q, R],
    request: Callable[[Sequence[int]], Q],
    results: Callable[[R], Iterable[A]],
    partitions: Sequence[int],
    *,
    timeout_s: float,
) -> dict[int, A]:
    """Ask, and while `timeout_s` lasts ask again for those that are refused for now. Raises the
    first error that no repeat can repair at once, another one when the time is over. All these
    methods are repeatable, so what is in doubt may be asked again too."""
    assert method.repeatable, method.path
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    answers: dict[int, A] = {}
    failures = 0
    while True:
        response = await connection.call(
            method, request(partitions), timeout_s=deadline - loop.time()
        )
        answers.update({result.partition: result for result in results(response)})
        errors = {
            partition: from_message(result.error)
            for partition, result in answers.items()
            if result.HasField("error")
        }
        if not errors:
            return answers
        failures += 1
        wait_s = backoff_s(failures, connection.rng)
        for error in errors.values():
            if not (error.retriable or isinstance(error, OutcomeUnknown)):
                raise error
            wait_s = max(wait_s, (error.retry_after_ms or 0) / 1000)
        if loop.time() + wait_s >= deadline:
            raise next(iter(errors.values()))
        await asyncio.sleep(wait_s)
        partitions = list(errors)
