"""Shares the logins of browsers with nodes before 0.9.0, during a rolling upgrade.

Such a node holds only the logins that it has accepted. For any other, it asks the node that the
secret names, at every request.
"""

from __future__ import annotations

import asyncio
from typing import Protocol

from cluster.api import Cluster, PeerError, peer_method
from node.api.auth.login_copies import ASK_TIMEOUT_S, Reach, principal_message
from node.api.auth.permissions import Principal
from node.base.rpc.errors import RequestRefused
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.security.tables import canonical_name
from node.v1 import logins_pb2 as pb

_RENEWAL_POLL_S = 0.05
_ANSWER_S_MAX = 2.0  # The older node waits for 3 s.
# Each concurrent call to a peer takes a connection, and anyone can present a secret.
_ASKS_PER_NODE_MAX = 4
_LOGIN = peer_method("auth.login", pb.LoginRequest, pb.LoginResponse)


class _Store(Protocol):
    def note_finished(self, digest: bytes) -> bool: ...

    async def find_by_digest(self, digest: bytes) -> Principal: ...

    async def end_by_digest(self, digest: bytes) -> tuple[Principal | None, str, list[int]]: ...


class OlderNodes:
    """Asks such nodes about their logins, and answers their questions from the store."""

    def __init__(self, cluster: Cluster, catalog: TopicCatalog, store: _Store) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._store = store
        self._asks: dict[int, asyncio.Semaphore] = {}

    def start(self) -> None:
        self._cluster.calls.serve(_LOGIN, self._answer)

    async def ask(self, node_id: int, request: pb.LoginRequest) -> pb.LoginResponse | None:
        """Returns None if the node is silent."""
        if node_id not in self._cluster.peers:
            return pb.LoginResponse()
        turn = self._asks.setdefault(node_id, asyncio.Semaphore(_ASKS_PER_NODE_MAX))
        calls = self._cluster.calls
        while True:
            try:
                async with asyncio.timeout(ASK_TIMEOUT_S), turn:
                    answer = await calls.ask(node_id, _LOGIN, request, timeout_s=ASK_TIMEOUT_S)
            except (PeerError, TimeoutError) as error:
                return None if Reach.after(error) is Reach.SILENT else pb.LoginResponse()
            if answer.renewal != pb.RENEWAL_RUNNING:
                return answer
            await asyncio.sleep(_RENEWAL_POLL_S)

    async def _answer(self, request: pb.LoginRequest) -> pb.LoginResponse:
        if request.finish_sign_in:
            return pb.LoginResponse(is_first_finish=self._store.note_finished(request.digest))
        if request.end:
            principal, url, _ = await self._store.end_by_digest(request.digest)
            return self._response(principal, url) if principal else pb.LoginResponse()
        try:
            async with asyncio.timeout(_ANSWER_S_MAX):
                return self._response(await self._store.find_by_digest(request.digest))
        except TimeoutError:
            return pb.LoginResponse(renewal=pb.RENEWAL_FAILED)
        except RequestRefused as refused:
            has_ended = refused.reason == "UNAUTHENTICATED"
            return pb.LoginResponse(renewal=None if has_ended else pb.RENEWAL_FAILED)

    def _response(self, principal: Principal, sign_out_url: str = "") -> pb.LoginResponse:
        response = pb.LoginResponse(sign_out_url=sign_out_url)
        response.MergeFromString(principal_message(principal).SerializeToString())
        # An older node compares the case of tags, and would otherwise miss deny entries.
        rows = (row for name in principal.groups for row in self._catalog.acls_matching(name))
        spellings = {row.rule.principal for row in rows} - {*principal.groups}
        # Any other spelling would bring the grants of another group with it.
        own = set(map(canonical_name, principal.groups))
        response.groups.extend(sorted(one for one in spellings if canonical_name(one) in own))
        return response
