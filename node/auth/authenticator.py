"""Establishes who a caller is, and whether that identity is still valid later."""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from cluster.tasks import TaskGroup
from node.auth import scram
from node.auth.access_keys import SigningKeys, WrongSignature
from node.auth.credentials import (
    BearerToken,
    ClientCertificate,
    Credentials,
    Origin,
    Password,
    ScramProof,
    SignedRequest,
)
from node.auth.failed_logins import FailedLogins
from node.auth.options import AuthMode, SecurityOptions
from node.auth.permissions import ANONYMOUS, ROOT_NAME, AuthMethod, Principal
from node.auth.scram_exchange import ScramExchange
from node.auth.tokens import RootToken, digest_of, token_id_of
from node.metadata.catalog_access import FRESH_S, CatalogAccess
from node.rpc.call import Deadline
from node.rpc.errors import RequestRefused

if TYPE_CHECKING:
    from node.auth.oidc import OidcVerifier

_VERIFIED_MAX = 10_000


class Authenticator:
    """Checks credentials against the catalog, the root token and the OIDC issuer.

    Tokens, signatures, certificates and credentials that were verified before are checked without
    suspending. Anything else counts against the limit on failed attempts if it fails.
    """

    def __init__(
        self,
        access: CatalogAccess,
        options: SecurityOptions,
        *,
        wall_ms: Callable[[], int],
        tasks: TaskGroup,
    ) -> None:
        self._access = access
        self._catalog = access.catalog
        self._mode = options.mode
        self._wall_ms = wall_ms
        self._failures = FailedLogins()
        self.root_token = RootToken(options.root_token_file)
        # One slow check runs at a time, so that a burst of guesses sees the failures before it.
        self._hashing = asyncio.Lock()
        self._verified: dict[bytes, Principal] = {}
        self._cache_key = secrets.token_bytes(32)
        self._signing_keys = SigningKeys()
        self._oidc: OidcVerifier | None = None
        if options.oidc is not None:
            from node.auth import oidc  # PyJWT and its dependencies slow down the start.

            self._oidc = oidc.OidcVerifier(options.oidc)
            tasks.start(self._oidc.refresh_keys(), name="OIDC keys")

    async def authenticate(self, credentials: Credentials | None, origin: Origin) -> Principal:
        """Raises RequestRefused UNAUTHENTICATED, THROTTLED or NO_LEADER."""
        presented = credentials or origin.certificate
        if presented is None:
            if self._mode is AuthMode.REQUIRED:
                raise _rejected("this cluster requires a token, a password or a client certificate")
            return ANONYMOUS
        # A remembered password passes the limit on failures only on its own connection. Otherwise
        # a throttled host could still test guesses against the cache.
        scope = origin.connection_id if isinstance(presented, Password) else None
        known = self._known(presented, scope)
        if known is not None and not self.why_invalid(known):
            return known
        user = presented.user if isinstance(presented, Password | ScramProof) else ""
        attempt = origin.host, user
        self._failures.check(*attempt)
        if isinstance(presented, BearerToken) and presented.secret.count(".") == 2:
            with self._failures.attempt(*attempt):
                return self._valid(await self._verify_jwt(presented))
        # The user or token may have been created through another node a moment ago.
        is_fresh = await self._access.fresh(Deadline(FRESH_S))
        async with self._hashing:
            with unless_outdated(is_fresh), self._failures.attempt(*attempt):
                principal = self._valid(await self._verify(presented))
        if isinstance(presented, Password):
            self._remember(presented, principal, scope)
        return principal

    async def challenge(self, exchange: ScramExchange, origin: Origin) -> bytes:
        """Answers a client's first SCRAM message, without revealing whether its user exists."""
        self._failures.check(origin.host, exchange.user)
        # The password may have been set through another node a moment ago.
        await self._access.fresh(Deadline(FRESH_S))
        return exchange.challenge(self._verifier)

    def _verifier(self, name: str, mechanism: str) -> str:
        user = self._catalog.users.get(name)
        if user is None or not user.scram_sha256:
            # Clients never see the real cluster id, and it is the same on all nodes.
            return scram.decoy_verifier(name, mechanism, self._catalog.cluster_id)
        return user.scram_sha256 if mechanism == scram.SHA_256 else user.scram_sha512

    def why_invalid(self, principal: Principal) -> str:
        """Returns why an authenticated principal is no longer accepted, or an empty string."""
        method = principal.method
        if 0 < principal.expires_at_ms <= self._wall_ms():
            return f"the {'JWT' if method is AuthMethod.OIDC else method} has expired"
        if method is AuthMethod.NONE:
            return ""
        if method is AuthMethod.ROOT_TOKEN:
            return (
                "" if principal.proof == self.root_token.digest.hex() else "the token was revoked"
            )
        if method is AuthMethod.OIDC:
            has_key = self._oidc is not None and self._oidc.has_key(principal.proof)
            return "" if has_key else "the issuer has withdrawn the JWT's signing key"
        user = self._catalog.users_by_number.get(principal.user_number)
        if user is None:
            return f"user {principal.name} was deleted"
        if user.is_disabled:
            return f"user {principal.name} is disabled"
        is_token = method is AuthMethod.TOKEN or method is AuthMethod.ACCESS_KEY
        if is_token and principal.proof not in self._catalog.tokens:
            return f"the {method} was revoked"
        if method is AuthMethod.PASSWORD and principal.proof != user.scram_sha256:
            return "the password was changed"
        return ""

    def _known(
        self, presented: Credentials | ClientCertificate, scope: str | None = None
    ) -> Principal | None:
        """Returns the principal if that takes no slow check. It may be invalid by now."""
        if isinstance(presented, ScramProof):
            return None  # It may be a guess, so it must pass the limit on failures.
        if isinstance(presented, ClientCertificate):
            name, expires_at_ms = presented.common_name, presented.expires_at_ms
            return self._user(name, AuthMethod.CERTIFICATE, expires_at_ms=expires_at_ms)
        if isinstance(presented, SignedRequest):
            key = self._catalog.tokens.get(presented.key_id)
            if key is None or not self._signing_keys.matches(key, presented):
                return None
            return self._user(key.user, AuthMethod.ACCESS_KEY, key.token_id, key.expires_at_ms)
        if isinstance(presented, BearerToken):
            digest = digest_of(presented.secret)
            if hmac.compare_digest(digest, self.root_token.digest):
                return Principal(ROOT_NAME, AuthMethod.ROOT_TOKEN, proof=digest.hex())
            token = self._catalog.tokens.get(token_id_of(presented.secret))
            if token is not None and hmac.compare_digest(digest, token.secret_sha256):
                return self._user(token.user, AuthMethod.TOKEN, token.token_id, token.expires_at_ms)
        return self._verified.get(self._fingerprint(presented, scope))

    def _user(
        self, name: str, method: AuthMethod, proof: str = "", expires_at_ms: int = 0
    ) -> Principal | None:
        user = self._catalog.users.get(name)
        if user is None:
            return None
        return Principal(name, method, (), expires_at_ms, user.number, proof)

    def _valid(self, principal: Principal) -> Principal:
        if why := self.why_invalid(principal):
            raise _rejected(why)
        return principal

    async def _verify(self, presented: Credentials | ClientCertificate) -> Principal:
        known = self._known(presented)
        if isinstance(presented, Password):
            if known is not None and not self.why_invalid(known):
                return known  # It was verified on another connection.
            return await self._verify_password(presented)
        if isinstance(presented, ScramProof):
            return self._verify_proof(presented)
        if known is not None:
            return known
        if isinstance(presented, ClientCertificate):
            name = presented.common_name[:200]
            raise _rejected(f"the client certificate names the user {name!r}, which does not exist")
        if isinstance(presented, SignedRequest):
            key = self._catalog.tokens.get(presented.key_id)
            if key is not None and key.signing_secret:
                raise WrongSignature
            raise _rejected("the access key is unknown or was revoked")
        raise _rejected("the token is unknown or was revoked")

    async def _verify_password(self, credentials: Password) -> Principal:
        user = self._catalog.users.get(credentials.user)
        verifier = user.scram_sha256 if user is not None else ""
        principal = self._user(credentials.user, AuthMethod.PASSWORD, verifier)
        matches = await asyncio.to_thread(scram.matches, credentials.password, verifier)
        if principal is None or not matches:
            raise _rejected("the user name or password is wrong")
        return self._remember(credentials, principal)

    def _verify_proof(self, proof: ScramProof) -> Principal:
        user = self._catalog.users.get(proof.user)
        if user and proof.verifier and proof.verifier in (user.scram_sha256, user.scram_sha512):
            return Principal(user.name, AuthMethod.PASSWORD, (), 0, user.number, user.scram_sha256)
        raise _rejected("the user name or password is wrong")

    async def _verify_jwt(self, token: BearerToken) -> Principal:
        if self._oidc is None:
            raise _rejected("the token looks like a JWT, but OIDC is not configured on this node")
        return self._remember(token, await self._oidc.verify(token.secret))

    def _remember(
        self, credentials: Password | BearerToken, principal: Principal, scope: str | None = None
    ) -> Principal:
        if len(self._verified) >= _VERIFIED_MAX:
            del self._verified[next(iter(self._verified))]
        self._verified[self._fingerprint(credentials, scope)] = principal
        return principal

    def _fingerprint(self, credentials: Password | BearerToken, scope: str | None) -> bytes:
        parts = (
            (scope, credentials.user, credentials.password)
            if isinstance(credentials, Password)
            else (credentials.secret,)
        )
        return hmac.digest(self._cache_key, ascii(parts).encode(), "sha256")


def _rejected(why: str) -> RequestRefused:
    return RequestRefused("UNAUTHENTICATED", why)


@contextmanager
def unless_outdated(is_fresh: bool) -> Iterator[None]:
    """Makes a rejection retriable if it rests on a catalog that may be outdated."""
    try:
        yield
    except RequestRefused as refused:
        if is_fresh or refused.reason == "THROTTLED":
            raise
        text = f"{refused.error.message}, as far as this node knows; the controller has no leader"
        raise RequestRefused("NO_LEADER", text) from None
