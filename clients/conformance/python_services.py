"""The commands for values, runners, the status and the test helper, for the Python library."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from base64 import b64decode, b64encode
from collections.abc import Callable
from dataclasses import dataclass
from time import perf_counter
from typing import Any

from google.protobuf.json_format import MessageToDict

import quorumq
from clients.conformance.driver import Json
from clients.conformance.python_values import decode_outgoing, encode_error
from quorumq.testing.real_cluster import Cluster
from quorumq.v1.security_pb2 import WhoAmIRequest
from quorumq.v1.security_pb2_grpc import SecurityServiceStub


@dataclass
class Order:
    id: str
    cents: int


_TYPES: dict[str, type[Any]] = {"order": Order, "text": str, "bytes": bytes}


class CsvCodec:
    def encode(self, order: Order) -> bytes:
        return f"{order.id},{order.cents}".encode()

    def decode(self, body: bytes, kind: type[Order]) -> Order:
        name, cents = body.decode().split(",")
        return kind(name, int(cents))


class ServiceCommands:
    _emit: Callable[[Json], None]
    _clients: dict[str, quorumq.Client]
    _runners: dict[str, tuple[quorumq.Runner, quorumq.Client]]
    _clusters: dict[str, Cluster]

    @abstractmethod
    async def _handle(self, event: Json, record: quorumq.ConsumedRecord) -> Json: ...

    async def client_send(
        self, client: str, topic: str, value: Json, timeout_ms: int | None = None, **record: Any
    ) -> Json:
        fields: Json = decode_outgoing(record) | {"value": _decode(value), "timeout_ms": timeout_ms}
        result = (await self._clients[client].send(topic, **fields))._asdict()
        del result["topic"]
        return result

    async def client_request(
        self, client: str, value: Json, reply_type: str, **arguments: Any
    ) -> Json:
        reply = await self._clients[client].request(
            value=_decode(value), reply_type=_TYPES[reply_type], **arguments
        )
        return {"value": _encode(reply)}

    async def client_status(self, client: str) -> Json:
        return _encode_status(await self._clients[client].status())

    async def client_watch_status(self, client: str) -> None:
        async for status in self._clients[client].watch_status():
            self._emit({"event": "status", "consumer": client, "status": _encode_status(status)})

    async def client_who_am_i(self, client: str) -> Json:
        stub = SecurityServiceStub(self._clients[client].channel)
        return MessageToDict(await stub.WhoAmI(WhoAmIRequest()))

    async def runner_open(self, client: str, runner: str, handlers: list[Json]) -> None:
        opened = quorumq.Runner()
        for options in handlers:
            kind = _TYPES[options.pop("type")]
            opened.handler(**options)(self._handler(self._clients[client], runner, kind))
        self._runners[runner] = opened, self._clients[client]

    async def runner_run(self, runner: str, **options: Any) -> None:
        opened, client = self._runners[runner]
        await opened.run(client, **options)

    async def runner_stop(self, runner: str) -> None:
        self._runners[runner][0].stop()

    def _handler(self, client: quorumq.Client, runner: str, kind: type) -> Callable[..., object]:
        async def handle(value: Any, record: quorumq.ConsumedRecord) -> object:
            ending = await self._handle({"consumer": runner, "value": _encode(value)}, record)
            if "forward" in ending:
                await _forward(client, record, **ending["forward"])
            return _decode(ending.get("reply", {}))

        handle.__annotations__["value"] = kind
        return handle

    async def dev_open(self, dev: str, definitions: str | None = None, **options: Any) -> Json:
        cluster = self._clusters[dev] = await asyncio.to_thread(Cluster, options)
        if definitions is not None:
            try:
                await asyncio.to_thread(cluster.apply_definitions, definitions)
            except Exception:
                await cluster.close()
                raise
        return {"servers": cluster.servers}

    async def dev_connect(self, dev: str, client: str) -> None:
        self._clients[client] = await self._clusters[dev].connect()

    async def dev_close(self, dev: str) -> None:
        await self._clusters[dev].close()

    async def bench_handle(
        self, client: str, topic: str, subscription: str, records: int, type: str
    ) -> Json:
        runner, began = quorumq.Runner(), perf_counter()

        async def handle(value: Any) -> None:
            nonlocal records
            records -= 1
            if not records:
                runner.stop()

        handle.__annotations__["value"] = _TYPES[type]
        runner.handler(topic, subscription)(handle)
        await runner.run(self._clients[client])
        return {"seconds": perf_counter() - began}


def sample_value(kind: str, size: int) -> object:
    """Returns a value of a TYPE, for benchmarks."""
    text = "x" * size
    return {"order": Order(text, 1250), "text": text, "bytes": text.encode()}[kind]


async def _forward(
    client: quorumq.Client,
    record: quorumq.ConsumedRecord,
    topic: str,
    value: Json,
    transactional: bool = False,
) -> None:
    if not transactional:
        await client.send(topic, _decode(value))
        return
    async with client.transaction() as transaction:
        transaction.ack(record)
        transaction.send(topic, _decode(value))


def _decode(typed: Json) -> object:
    if "order" in typed:
        return Order(typed["order"]["id"], int(typed["order"]["cents"]))
    return b64decode(typed["bytes"]) if "bytes" in typed else typed.get("text")


def _encode(value: Order | str | bytes) -> Json:
    if isinstance(value, Order):
        return {"order": {"id": value.id, "cents": str(value.cents)}}
    return {"text": value} if isinstance(value, str) else {"bytes": b64encode(value).decode()}


def _encode_status(status: quorumq.Status) -> Json:
    def state(part: quorumq.Status | quorumq.ConsumerStatus) -> Json:
        error = {} if part.error is None else {"error": encode_error(part.error)}
        return {"ready": part.ready, **error}

    consumers = [
        {"topic": one.topic, "subscription": one.subscription, **state(one)}
        for one in status.consumers
    ]
    return state(status) | {"consumers": consumers}
