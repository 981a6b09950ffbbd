"""Generated stubs on one node, with errors as the contract describes them and nothing else."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Sequence
from typing import Any

import grpc
import grpc.aio

from jepsen.access import ClientAccess
from quorumq.errors import OutcomeUnknown, QuorumqError, Unavailable
from quorumq.v1 import admin_pb2_grpc, messaging_pb2, messaging_pb2_grpc, records_pb2

NUMBER_HEADER = "number"  # identifies a tombstone, which has no value
_OPTIONS = (
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.max_receive_message_length", 64 * 1024 * 1024),
)


class Stubs:
    """Of the first of these nodes that can be reached. It sends on what is not its own."""

    def __init__(self, *endpoints: str, access: ClientAccess) -> None:
        self._endpoints = ",".join(endpoints)
        self._channel = access.channel(f"ipv4:{self._endpoints}", _OPTIONS)
        self.messaging: Any = messaging_pb2_grpc.MessagingServiceStub(self._channel)
        self.admin: Any = admin_pb2_grpc.AdminServiceStub(self._channel)

    async def call(self, method: str, request: Any, *, timeout_s: float) -> Any:
        """Of either service, once. Raises QuorumqError: OutcomeUnknown, unless the node says that
        certainly nothing was done."""
        stub = getattr(self.messaging, method, None) or getattr(self.admin, method)
        try:
            return await stub(request, timeout=timeout_s, wait_for_ready=True)
        except grpc.aio.AioRpcError as error:
            raise _error_of(error) from None

    async def read(
        self, request: messaging_pb2.ReadRequest, *, timeout_s: float
    ) -> AsyncIterator[messaging_pb2.Delivery]:
        """Until the stream ends. Raises as `call` does, and when a partition ended early."""
        try:
            async for response in self.messaging.Read(
                request, timeout=timeout_s, wait_for_ready=True
            ):
                kind = response.WhichOneof("event")
                if kind == "delivery":
                    yield response.delivery
                elif kind == "end_of_partition" and response.end_of_partition.HasField("error"):
                    raise Unavailable(
                        f"{self._endpoints}: {response.end_of_partition.error.message}"
                    )
        except grpc.aio.AioRpcError as error:
            raise _error_of(error) from None

    async def close(self) -> None:
        await self._channel.close()


def record_batch(values: Sequence[bytes]) -> records_pb2.RecordBatch:
    records = [records_pb2.Record(value=value) for value in values]
    return records_pb2.RecordBatch(
        record_count=len(values), records=records_pb2.RecordList(records=records)
    )


def records_of(delivery: messaging_pb2.Delivery) -> list[tuple[int, bytes]]:
    """Offsets and values. The reader accepts no compression, so none is there. A tombstone has
    its only header in place of a value."""
    batch = delivery.batch
    deltas = batch.offset_deltas or itertools.count()
    return [
        (delivery.base_offset + delta, _number_in(record))
        for delta, record in zip(deltas, batch.records.records, strict=False)
    ]


def _number_in(record: records_pb2.Record) -> bytes:
    return record.value if record.HasField("value") else record.headers[0].value


def _error_of(error: grpc.aio.AioRpcError) -> QuorumqError:
    """By the trailers that proto/quorumq/v1/errors.proto describes."""
    text = f"{error.code().name}: {error.details()}"
    told = {name: str(value) for name, value in error.trailing_metadata() or ()}
    if told.get("quorumq-outcome") == "known":
        return QuorumqError(text, reason=told["quorumq-reason"], outcome_known=True)
    return OutcomeUnknown(text)
