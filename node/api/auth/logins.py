"""Creates, finds and ends the logins of browsers, which present a random secret instead of their
credentials. Every node holds every login; see login_copies.py."""

from __future__ import annotations

import hashlib
import re
import secrets
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import quote

from cluster.api import Cluster
from cluster.tasks import TaskGroup
from node.api.auth.login_copies import (
    LoginCopies,
    Reach,
    ended,
    principal_in,
    principal_message,
    reaches_half,
)
from node.api.auth.login_renewals import RETRY_MS, LoginRenewals
from node.api.auth.permissions import PROVIDER_METHODS, AuthMethod, Principal
from node.base.background.timing import every
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.v1 import logins_pb2 as pb

if TYPE_CHECKING:
    from node.api.auth.authenticator import Authenticator
    from node.api.auth.single_sign_on import SignIn

LOGINS_MAX = 10_000
PRINCIPAL_LOGINS_MAX = 100
_REVIEW_EVERY_S = 1.0
_REVIEWS_PER_SWEEP = 60
_SECRET = re.compile(r"([0-9]{1,10})\.[A-Za-z0-9_-]{43}")
# Each node has its own settings for these, so another node's verdict ends no login.
_METHODS_OF_ONE_NODE = (AuthMethod.ROOT_TOKEN, AuthMethod.OIDC, *PROVIDER_METHODS)
_SIGNED_OUT = "it was signed out"
_EXPIRED = "it has reached its time limit"
_DISPLACED = "too many newer sessions were opened"
_UNKNOWN = "no node knows it; it has expired, or the nodes that held it have restarted"


class SignOut(NamedTuple):
    principal: Principal | None  # whose login has ended, unless it had ended before
    url: str  # where the browser signs out at the identity provider, if there is one
    unreached: list[int]  # the nodes that may still accept the login


class LoginStore:
    """Its methods raise RequestRefused: UNAUTHENTICATED if a login has ended, and a retriable
    reason if that is not known now."""

    def __init__(self, cluster: Cluster, authenticator: Authenticator, tasks: TaskGroup) -> None:
        self._cluster = cluster
        self._authenticator = authenticator
        self._tasks = tasks
        self._wall_ms = cluster.time.now_ms
        self._copies = LoginCopies(cluster, tasks)
        self._renewals = LoginRenewals(self._copies, authenticator, tasks, self._wall_ms)

    def start(self) -> None:
        self._tasks.start(self._copies.run(), name="copies of logins")
        self._tasks.start(self._review(), name="logins")

    def new_secret(self) -> str:
        return f"{self._cluster.node_id}.{secrets.token_urlsafe(32)}"

    async def create(
        self, principal: Principal, lifetime_s: float, sign_in: SignIn | None = None
    ) -> str:
        """Returns the secret of a new login. At a limit, the oldest login ends."""
        secret = self.new_secret()
        login = pb.Login(
            digest=_digest(secret),
            ends_at_ms=self._wall_ms() + round(lifetime_s * 1000),
            node_id=self._cluster.node_id,
            principal=principal_message(principal),
        )
        if sign_in is not None:
            self._renewals.add_sign_in(login, sign_in)
        elif principal.method in PROVIDER_METHODS:
            self._renewals.add_account(login, secret)
        self._make_room(principal.name)
        await self._copies.publish(login)
        return secret

    async def finish_sign_in(self, secret: str) -> None:
        """Refuses a single sign-on that was finished before, at any node. The issuer must refuse a
        used code too, but a replay should not depend on that."""
        digest = _digest(secret)
        if self._copies.get(digest) is not None:
            raise RequestRefused("UNAUTHENTICATED", "this sign-in is no longer open; start again")
        finished = pb.Login(digest=digest, ends_at_ms=self._wall_ms(), end_reason=_UNKNOWN)
        await self._copies.publish(finished)

    async def find(self, secret: str) -> Principal:
        if silent := await self._seek(secret):
            text = f"node {silent[0]}, which may hold the session, does not answer"
            raise RequestRefused("NO_LEADER", text)
        digest = _digest(secret)
        await self._renewals.renew_if_due(self._open(digest), secret)
        login = self._open(digest)
        principal = principal_in(login.principal)
        why = await self._authenticator.why_ended(principal)
        if not why:
            return principal
        if login.issuer.refresh_token:
            raise _not_renewed()
        if self._may_end(login):
            await self._copies.publish(ended(login, why))
        raise _has_ended(why)

    async def _seek(self, secret: str) -> list[int]:
        """Fetches a login that this node has missed. If it finds none, it returns the nodes whose
        silence leaves that in doubt: the one that accepted the login, or all others."""
        digest = _digest(secret)
        node_id = _node_of(secret)
        if node_id is None or self._copies.get(digest) is not None:
            return []
        reaches = await self._copies.catch_up(until=lambda: self._copies.get(digest))
        silent = [peer for peer, reach in reaches.items() if reach is Reach.SILENT]
        is_in_doubt = node_id in silent or Reach.ANSWERED not in reaches.values()
        return silent if is_in_doubt and self._copies.get(digest) is None else []

    def _open(self, digest: bytes) -> pb.Login:
        login = self._copies.get(digest)
        if login is None:
            raise _has_ended(_UNKNOWN)
        if login.end_reason or login.ends_at_ms <= self._wall_ms():
            raise _has_ended(login.end_reason or _EXPIRED)
        return login

    def _may_end(self, login: pb.Login) -> bool:
        is_own = login.node_id == self._cluster.node_id
        return is_own or login.principal.method not in _METHODS_OF_ONE_NODE

    async def end(self, secret: str) -> SignOut:
        """Ends a login on all nodes that answer. It can be repeated until all have."""
        silent = await self._seek(secret)
        login = self._copies.get(_digest(secret))
        if login is None:
            return SignOut(None, "", silent)
        record = ended(login, login.end_reason or _SIGNED_OUT)
        record.sign_out_url = url = login.sign_out_url  # The browser may miss the first answer.
        if url and login.issuer.id_token:
            url += f"&id_token_hint={quote(login.issuer.id_token)}"
        reaches = await self._copies.publish(record)
        # If most nodes seem to have stopped, a firewall may have cut this one off instead.
        harmless = (Reach.ANSWERED, Reach.STOPPED) if reaches_half(reaches) else (Reach.ANSWERED,)
        unreached = [peer for peer, reach in reaches.items() if reach not in harmless]
        return SignOut(None if login.end_reason else principal_in(login.principal), url, unreached)

    def _make_room(self, name: str) -> None:
        logins = list(self._copies.open.values())
        own = [login for login in logins if login.principal.name == name]
        if len(own) >= PRINCIPAL_LOGINS_MAX or len(logins) >= LOGINS_MAX:
            candidates = own if len(own) >= PRINCIPAL_LOGINS_MAX else logins
            oldest = min(candidates, key=lambda login: login.ends_at_ms)
            self._copies.keep(ended(oldest, _DISPLACED))

    async def _review(self) -> None:
        """Ends invalid logins, so that enabling a user again does not revive them."""
        reviews = count(1)
        async for _ in every(_REVIEW_EVERY_S):
            doubtful = []
            async for login in paced(list(self._copies.open.values())):
                if login.ends_at_ms <= self._wall_ms():
                    self._copies.keep(ended(login, _EXPIRED))
                elif self._seems_invalid(login):
                    doubtful.append(login)
            with suppress(RequestRefused):  # The next review tries again.
                for login in doubtful:
                    if why := await self._authenticator.why_ended(principal_in(login.principal)):
                        self._copies.keep(ended(login, why))
            if next(reviews) % _REVIEWS_PER_SWEEP == 0:
                self._copies.forget_obsolete()

    def _seems_invalid(self, login: pb.Login) -> bool:
        if login.issuer.refresh_token or not self._may_end(login):
            return False
        return bool(self._authenticator.why_invalid(principal_in(login.principal)))


def _node_of(secret: str) -> int | None:
    match = _SECRET.fullmatch(secret)
    return int(match[1]) if match else None


def _digest(secret: str) -> bytes:
    return hashlib.sha256(secret.encode(errors="replace")).digest()


def _has_ended(why: str) -> RequestRefused:
    return RequestRefused("UNAUTHENTICATED", f"the session has ended: {why}")


def _not_renewed() -> RequestRefused:
    text = "the session's token has expired, and the identity provider does not renew it"
    return RequestRefused("THROTTLED", text, retry_after_ms=RETRY_MS)
