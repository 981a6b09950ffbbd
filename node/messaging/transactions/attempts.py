"""Tells a coordinator whether the node that began a step is still running it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from google.protobuf.wrappers_pb2 import BoolValue, UInt64Value

from cluster.api import Cluster, peer_method

_IS_RUNNING = peer_method("transaction.is_running", UInt64Value, BoolValue)
_ANSWER_S = 3.0


class RunningAttempts:
    """Without it, the death of a node would hold back readers until its transactions time out."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._attempts: dict[int, None] = {}
        cluster.calls.serve(_IS_RUNNING, self._serve)

    @contextmanager
    def running(self, attempt: int) -> Iterator[None]:
        self._attempts[attempt] = None
        try:
            yield
        finally:
            del self._attempts[attempt]

    async def is_running(self, node_id: int, attempt: int) -> bool:
        """A node that does not answer counts as dead, which can only cause an abort."""
        request = UInt64Value(value=attempt)
        answer = await self._cluster.calls.try_ask(node_id, _IS_RUNNING, request, _ANSWER_S)
        return answer is not None and answer.value

    async def _serve(self, request: UInt64Value) -> BoolValue:
        return BoolValue(value=request.value in self._attempts)
