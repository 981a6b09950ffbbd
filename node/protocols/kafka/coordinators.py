"""Serves FindCoordinator, for consumer groups and for transactional ids."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any

from kafka.protocol.metadata.find_coordinator import FindCoordinatorRequest, FindCoordinatorResponse

from node.api.topics.groups import GroupRefused
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.brokers import BrokerAddress
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.group_errors import FAILURES, group_code
from node.protocols.kafka.routes import SUCCESS, KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.transactions import transaction_code

_GROUP_KEY = 0
_TRANSACTION_KEY = 1
_FIRST_BATCHED_VERSION = 4
_TIMEOUT_MS = 5_000


class KafkaCoordinators(KafkaModule):
    """Directs clients to the node that serves a group or a transactional id."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(FindCoordinatorRequest, 0, 6, self._find, is_urgent=True)

    async def _find(self, call: KafkaCall, request: Any) -> Any:
        is_batched = call.version >= _FIRST_BATCHED_VERSION
        keys = request.coordinator_keys if is_batched else [request.key]
        if request.key_type == _TRANSACTION_KEY:
            call.limit_time(_TIMEOUT_MS)
            found = [await self._of_transactions(call, key) for key in keys]
        elif request.key_type == _GROUP_KEY:
            found = await self._of_groups(call, keys)
        else:
            code = call.fail(KafkaCode.INVALID_REQUEST)
            found = [_failed(code, "only groups and transactions have a coordinator")] * len(keys)
        if not is_batched:
            return FindCoordinatorResponse(**found[0])
        entry = FindCoordinatorResponse.Coordinator
        rows = (entry(key=key, **fields) for key, fields in zip(keys, found, strict=True))
        return FindCoordinatorResponse(coordinators=await call.rows(rows))

    async def _of_groups(self, call: KafkaCall, names: Sequence[str]) -> list[dict[str, Any]]:
        try:
            nodes = await self._groups.find_coordinators(names, call.context)
        except FAILURES as why:
            return [_failed(group_code(call, why), str(why))] * len(names)
        brokers = call.brokers.live()

        def answer(node: int | GroupRefused) -> dict[str, Any]:
            if isinstance(node, GroupRefused):
                return _failed(group_code(call, node), str(node))
            if node not in brokers:
                code = call.fail(KafkaCode.COORDINATOR_NOT_AVAILABLE)
                listener = call.brokers.listener
                return _failed(code, f"node {node} coordinates, but lacks the listener {listener}")
            return _found(brokers[node])

        answers = {node: answer(node) for node in dict.fromkeys(nodes)}
        return [answers[node] for node in nodes]

    async def _of_transactions(self, call: KafkaCall, key: str) -> dict[str, Any]:
        """Every node forwards to the coordinator, so naming its node only saves a hop."""
        await asyncio.sleep(0)
        try:
            node_id = await self._transactions.coordinator_node(key, call.context)
        except RequestRefused as refused:
            code = call.fail(transaction_code(refused, knows_fenced=False))
            return _failed(code, refused.error.message)
        brokers = call.brokers.live()
        return _found(brokers.get(node_id) or brokers[self._config.node_id])


def _found(broker: BrokerAddress) -> dict[str, Any]:
    return {**SUCCESS, "node_id": broker.node_id, "host": broker.host, "port": broker.port}


def _failed(code: KafkaCode, message: str) -> dict[str, Any]:
    return {"error_code": code, "error_message": message, "node_id": -1, "host": "", "port": -1}
