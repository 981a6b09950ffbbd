"""The commands for transactions, for the Python library."""

from __future__ import annotations

from typing import Any

from google.protobuf.json_format import MessageToDict

import quorumq
from clients.conformance.driver import Json
from clients.conformance.python_routing import published
from clients.conformance.python_values import decode_outgoing


class TransactionCommands:
    """An open transaction is an `async with` block that waits for the suite."""

    _clients: dict[str, quorumq.Client]
    _records: dict[int, quorumq.ConsumedRecord]
    _transactions: dict[str, quorumq.Transaction]

    async def transaction_open(self, client: str, transaction: str, **options: Any) -> None:
        if "transaction_timeout_ms" in options:
            options["timeout_ms"] = options.pop("transaction_timeout_ms")
        opening = self._clients[client].transaction(**options)
        self._transactions[transaction] = await opening.__aenter__()

    async def transaction_send(self, transaction: str, topic: str, records: list[Json]) -> None:
        for record in records:
            given = {name: it for name, it in decode_outgoing(record).items() if it is not None}
            given.setdefault("value", None)
            self._transactions[transaction].send(topic, **given)

    async def transaction_publish(
        self, transaction: str, exchange: str, records: list[Json]
    ) -> None:
        for record in records:
            self._transactions[transaction].publish(exchange, **published(record))

    async def transaction_ack(self, transaction: str, tokens: list[int]) -> None:
        self._transactions[transaction].ack(*(self._records[token] for token in tokens))

    async def transaction_set_positions(
        self, transaction: str, topic: str, subscription: str, positions: dict[str, int]
    ) -> None:
        offsets = {int(partition): offset for partition, offset in positions.items()}
        self._transactions[transaction].set_positions(topic, subscription, offsets)

    async def transaction_flush(self, transaction: str) -> Json:
        await self._transactions[transaction].flush()
        return {"transaction_id": self._transactions[transaction].id}

    async def transaction_commit(self, transaction: str) -> None:
        await self._transactions[transaction].__aexit__(None, None, None)

    async def transaction_abort(self, transaction: str) -> None:
        await self._transactions[transaction].abort()

    async def transaction_fail(self, transaction: str) -> None:
        error = RuntimeError("the program failed")
        await self._transactions[transaction].__aexit__(RuntimeError, error, None)

    async def admin_list_transactions(self, client: str, request: Json) -> Json:
        return MessageToDict(await self._clients[client].admin.list_transactions(**request))

    async def admin_describe_transaction(self, client: str, request: Json) -> Json:
        info = await self._clients[client].admin.describe_transaction(**request)
        return {"transaction": MessageToDict(info)}

    async def admin_abort_transaction(self, client: str, request: Json) -> Json:
        info = await self._clients[client].admin.abort_transaction(**request)
        return {"transaction": MessageToDict(info)}
