"""Keeps the logins of browsers, which present a random secret instead of their credentials.

A login exists only in the memory of the node that created it. The secret names that node, and the
other nodes ask it at every request. A login therefore works behind a load balancer and ends
everywhere at once, and nothing on disk or in a backup allows one to be forged.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import secrets
from collections import defaultdict
from collections.abc import Callable
from dataclasses import asdict
from typing import NamedTuple

from cluster.api import Cluster, PeerError, peer_method
from node.api.auth.permissions import AuthMethod, Principal
from node.base.background.timing import every
from node.base.rpc.errors import RequestRefused
from node.v1 import logins_pb2 as pb

LOGINS_MAX = 10_000
PRINCIPAL_LOGINS_MAX = 100
_REVIEW_EVERY_S = 1.0
_ASK_TIMEOUT_S = 3.0
# Each concurrent call to a peer takes a connection, and anyone can present a secret.
_ASKS_PER_NODE_MAX = 4
_SECRET = re.compile(r"([0-9]{1,10})\.[A-Za-z0-9_-]{43}")
_LOGIN = peer_method("auth.login", pb.LoginRequest, pb.LoginResponse)


class _Login(NamedTuple):
    principal: Principal
    ends_at: float  # in the event loop's time


class LoginStore:
    """Creates, finds and ends logins. `why_invalid` is that of the authenticator."""

    def __init__(self, cluster: Cluster, why_invalid: Callable[[Principal], str]) -> None:
        self._cluster = cluster
        self._why_invalid = why_invalid
        self._logins: dict[bytes, _Login] = {}  # by digest, oldest first
        self._asks = defaultdict[int, asyncio.Semaphore](
            lambda: asyncio.Semaphore(_ASKS_PER_NODE_MAX)
        )
        cluster.calls.serve(_LOGIN, self._answer)

    def create(self, principal: Principal, lifetime_s: float) -> str:
        """Returns the secret of a new login. At a limit, the oldest login ends."""
        own = [key for key, login in self._logins.items() if login.principal.name == principal.name]
        if len(own) >= PRINCIPAL_LOGINS_MAX:
            del self._logins[own[0]]
        elif len(self._logins) >= LOGINS_MAX:
            del self._logins[next(iter(self._logins))]
        secret = f"{self._cluster.node_id}.{secrets.token_urlsafe(32)}"
        ends_at = asyncio.get_running_loop().time() + lifetime_s
        self._logins[_digest(secret)] = _Login(principal, ends_at)
        return secret

    async def find(self, secret: str) -> Principal:
        """Raises RequestRefused UNAUTHENTICATED unless the login is valid."""
        found = await self._ask(secret, end=False)
        if not found.name:
            raise RequestRefused("UNAUTHENTICATED", "the session has ended; log in again")
        return Principal(
            found.name,
            AuthMethod(found.method),
            tuple(found.groups),
            found.expires_at_ms,
            found.user_number,
            found.proof,
        )

    async def end(self, secret: str) -> None:
        """Raises RequestRefused UNAUTHENTICATED if the login's node does not answer."""
        await self._ask(secret, end=True)

    async def review(self) -> None:
        """Removes invalid logins, so that enabling a user again does not revive them."""
        async for _ in every(_REVIEW_EVERY_S):
            self._logins = {key: one for key, one in self._logins.items() if self._is_valid(one)}

    def _is_valid(self, login: _Login) -> bool:
        has_expired = login.ends_at <= asyncio.get_running_loop().time()
        return not has_expired and not self._why_invalid(login.principal)

    async def _ask(self, secret: str, *, end: bool) -> pb.LoginResponse:
        match = _SECRET.fullmatch(secret)
        if match is None:
            return pb.LoginResponse()
        node_id = int(match[1])
        request = pb.LoginRequest(digest=_digest(secret), end=end)
        if node_id == self._cluster.node_id:
            return await self._answer(request)
        if node_id not in self._cluster.peers:
            return pb.LoginResponse()
        try:
            async with asyncio.timeout(_ASK_TIMEOUT_S), self._asks[node_id]:
                calls = self._cluster.calls
                return await calls.ask(node_id, _LOGIN, request, timeout_s=_ASK_TIMEOUT_S)
        except (PeerError, TimeoutError):
            text = f"node {node_id}, which holds the session, does not answer; log in again"
            raise RequestRefused("UNAUTHENTICATED", text) from None

    async def _answer(self, request: pb.LoginRequest) -> pb.LoginResponse:
        login = self._logins.get(request.digest)
        if login is None or request.end or not self._is_valid(login):
            self._logins.pop(request.digest, None)
            return pb.LoginResponse()
        return pb.LoginResponse(**asdict(login.principal))


def _digest(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()
