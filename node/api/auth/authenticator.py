"""Establishes who a caller is, and whether that identity is still valid later."""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from typing import TYPE_CHECKING

from cachetools import FIFOCache

from cluster.api import Cluster
from cluster.controller.commands import Done
from cluster.tasks import TaskGroup
from node.api.auth import imported_hashes, scram
from node.api.auth.access_keys import SigningKeys, WrongSignature
from node.api.auth.credentials import (
    BearerToken,
    ClientCertificate,
    Credentials,
    Origin,
    Password,
    ScramProof,
    SignedRequest,
)
from node.api.auth.failed_logins import FailedLogins
from node.api.auth.imported_hashes import nonce_of
from node.api.auth.options import AuthMode, SecurityOptions
from node.api.auth.permissions import ANONYMOUS, PROVIDER_METHODS, ROOT_NAME, AuthMethod, Principal
from node.api.auth.scram_exchange import ScramExchange
from node.api.auth.tokens import RootToken, digest_of, token_id_of
from node.base.counters import NodeCounters
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.store.metadata.catalog_access import FRESH_S, CatalogAccess
from node.store.metadata.security.commands import ChangeUser
from node.store.metadata.security.model import StoredUser

if TYPE_CHECKING:
    from node.api.auth.oidc import OidcVerifier
    from node.api.auth.providers.accounts import ExternalAccounts
    from node.api.auth.single_sign_on import SingleSignOn

_REMEMBERED_MAX = 10_000
GROUPS_CHANGED = "the account's groups have changed"
_PASSWORD_CHANGED = "the password was changed"


class _SharedRefresh:
    """Brings the catalog up to date, with one numbered request at a time."""

    def __init__(self, access: CatalogAccess) -> None:
        self._access = access
        self._running: asyncio.Event | None = None  # is set when the current request ends
        self._last_begun = 0
        self._last_finished = 0
        self._is_fresh = False

    async def run(self) -> bool:
        """Returns whether the catalog includes what other nodes have committed until now.

        Anyone can cause this, so concurrent callers share one request to the controller.
        """
        begun_before = self._last_begun
        # Only a refresh that began after this call shows all earlier changes.
        while self._last_finished <= begun_before:
            if self._running is None:
                await self._request()
            else:
                # A lock would release only one of thousands of logins per pass of the event loop.
                await self._running.wait()
        return self._is_fresh

    async def _request(self) -> None:
        ended = self._running = asyncio.Event()
        self._last_begun += 1
        try:
            self._is_fresh = await self._access.fresh(Deadline(FRESH_S))
            self._last_finished = self._last_begun
        finally:
            self._running = None
            ended.set()


class _CredentialCache:
    """Holds the results of slow checks under fingerprints, which are keyed hashes of secrets."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self.verified = FIFOCache[bytes, Principal](_REMEMBERED_MAX)  # by fingerprint
        # These are fingerprints, by connection and user.
        self.last_passwords = FIFOCache[bytes, bytes](_REMEMBERED_MAX)
        # For each host and wrong password, this holds the user's row at the time and the reason.
        self.refused = FIFOCache[bytes, tuple[StoredUser | None, str]](_REMEMBERED_MAX)

    def connection_key(self, credentials: Password, origin: Origin) -> bytes:
        return self.digest(origin.connection_id, origin.host, credentials.user)

    def remember(self, credentials: Password | BearerToken, principal: Principal) -> Principal:
        self.verified[self.fingerprint(credentials)] = principal
        return principal

    def fingerprint(self, credentials: Password | BearerToken) -> bytes:
        if isinstance(credentials, Password):
            return self.digest(credentials.user, credentials.password)
        return self.digest(credentials.secret)

    def digest(self, *parts: str) -> bytes:
        return hmac.digest(self._key, ascii(parts).encode(), "sha256")


class Authenticator:
    """Checks credentials against the catalog, the root token, the OIDC issuer and providers.

    Tokens, signatures, certificates and credentials that were verified before are checked without
    suspending. Many clients may share an address, so the failures of one must not lock out others.
    Only passwords can be guessed, and only they are refused unchecked beyond the limit on failures.
    """

    def __init__(
        self,
        access: CatalogAccess,
        options: SecurityOptions,
        *,
        cluster: Cluster,
        wall_ms: Callable[[], int],
        tasks: TaskGroup,
        counters: NodeCounters,
    ) -> None:
        self._access = access
        self._catalog = access.catalog
        self._mode = options.mode
        self._wall_ms = wall_ms
        self._failed_passwords = FailedLogins()
        self._failed_proofs = FailedLogins()
        self._failed_tokens = FailedLogins()
        self.failed_logins = (self._failed_passwords, self._failed_proofs, self._failed_tokens)
        self.root_token = RootToken(options.root_token_file)
        # One slow check runs at a time, so that a burst of guesses sees the failures before it.
        self._hashing = asyncio.Lock()
        self._cache = _CredentialCache()
        self._upgrading: set[str] = set()  # the users whose imported hashes are being replaced
        self._refresh = _SharedRefresh(access).run
        self._signing_keys = SigningKeys()
        self.external = self._external_accounts(options, cluster, tasks, counters)
        self._oidc: OidcVerifier | None = None
        self.single_sign_on: SingleSignOn | None = None
        if options.oidc is not None:
            # PyJWT and its dependencies slow down the start.
            from node.api.auth import oidc, single_sign_on

            self._oidc = oidc.OidcVerifier(options.oidc)
            tasks.start(self._oidc.refresh_keys(), name="OIDC keys")
            if options.oidc.client is not None and options.mode is not AuthMode.DISABLED:
                self.single_sign_on = single_sign_on.SingleSignOn(
                    options.oidc, self._oidc, self._failed_tokens, wall_ms, tasks, counters
                )

    def _external_accounts(
        self, options: SecurityOptions, cluster: Cluster, tasks: TaskGroup, counters: NodeCounters
    ) -> ExternalAccounts | None:
        if not options.providers.names or options.mode is AuthMode.DISABLED:
            return None
        # Most nodes need none of these.
        from node.api.auth.providers import accounts, configured, password_guard

        return accounts.ExternalAccounts(
            configured.providers_of(options.providers, password_guard.PasswordGuard(cluster)),
            recheck_s=options.providers.recheck_s,
            catalog=self._catalog,
            root_token=self.root_token,
            failed_logins=self._failed_passwords,
            digest=self._cache.digest,
            counters=counters,
            tasks=tasks,
        )

    def warnings(self) -> list[str]:
        """Returns the problems of the LDAP, HTTP and OIDC providers."""
        texts = [] if self.external is None else self.external.warnings()
        if self.single_sign_on is not None:
            texts += self.single_sign_on.client.calls.warnings()
        return texts

    async def authenticate(self, credentials: Credentials | None, origin: Origin) -> Principal:
        """Raises RequestRefused UNAUTHENTICATED, THROTTLED or NO_LEADER."""
        presented = credentials or origin.certificate
        if presented is None:
            if self._mode is AuthMode.REQUIRED:
                raise _rejected("this cluster requires a token, a password or a client certificate")
            return ANONYMOUS
        if not self._access.controller.has_refreshed:
            await self._catch_up_after_start(presented)
        if isinstance(presented, Password):
            return self._repeated(presented, origin) or await self._log_in(presented, origin)
        known = self._known(presented)
        if known is not None and not self.why_invalid(known):
            return known
        if isinstance(presented, BearerToken) and presented.secret.count(".") == 2:  # a JWT
            with self._failed_tokens.unguessable_attempt(origin.host):
                return self._valid(await self._verify_jwt(presented))
        with unless_outdated(await self._refresh()):
            if isinstance(presented, ScramProof):
                return await self._attempt_proof(presented, origin.host)
            with self._failed_tokens.unguessable_attempt(origin.host):
                return self._valid(self._verify(presented))

    async def challenge(self, exchange: ScramExchange) -> bytes:
        """Answers a client's first SCRAM message, without revealing whether its user exists."""
        await self._refresh()
        user = self._catalog.users.get(exchange.user)
        return exchange.challenge(self._verifier, user.former_verifiers if user else ())

    async def _catch_up_after_start(self, presented: Credentials | ClientCertificate) -> None:
        """Keeps a restart from undoing a revocation. The root token is not in the catalog."""
        known = self._known(presented)
        if known is None or known.method is not AuthMethod.ROOT_TOKEN:
            await self._catch_up()

    async def _catch_up(self) -> None:
        if not await self._refresh():
            text = "this node has not reached the controller since it started"
            raise RequestRefused("NO_LEADER", f"{text}, so it may have missed a revocation")

    def _repeated(self, credentials: Password, origin: Origin) -> Principal | None:
        """Returns the principal if the password was the connection's last, and was right.

        Only such a password bypasses the limit on failures. Otherwise a throttled host could test
        guesses against the cache, also on a connection that a proxy shares among its clients.
        """
        key = self._cache.connection_key(credentials, origin)
        fingerprint = self._cache.fingerprint(credentials)
        if self._cache.last_passwords.get(key) != fingerprint:
            self._cache.last_passwords.pop(key, None)
            return None
        if self.external is not None and credentials.user not in self._catalog.users:
            known = self.external.known(credentials)
        else:
            known = self._cache.verified.get(fingerprint)
        return None if known is None or self.why_invalid(known) else known

    async def _log_in(self, credentials: Password, origin: Origin) -> Principal:
        self._failed_passwords.check(origin.host, credentials.user)
        is_fresh = await self._refresh()
        with unless_outdated(is_fresh):
            if self.external is not None and credentials.user not in self._catalog.users:
                principal = await self.external.log_in(credentials, origin.host, is_fresh=is_fresh)
            else:
                async with self._hashing:
                    principal = await self._attempt_password(credentials, origin.host)
        if is_fresh and credentials.user not in self._upgrading:
            await self._upgrade(credentials, principal)
        key = self._cache.connection_key(credentials, origin)
        self._cache.last_passwords[key] = self._cache.fingerprint(credentials)
        return principal

    async def _attempt_password(self, credentials: Password, host: str) -> Principal:
        """A repeated wrong password is no new guess, so it is neither hashed nor counted."""
        self._failed_passwords.check(host, credentials.user)
        user = self._catalog.users.get(credentials.user)
        fingerprint = self._cache.digest(host, credentials.user, credentials.password)
        if fingerprint in self._cache.refused:
            user_at_refusal, reason = self._cache.refused[fingerprint]
            if user_at_refusal == user:
                raise _rejected(reason)
        with self._failed_passwords.attempt(host, credentials.user):
            try:
                return self._valid(await self._verify_password(credentials, user))
            except RequestRefused as refused:
                self._cache.refused[fingerprint] = user, refused.error.message
                raise

    async def _attempt_proof(self, proof: ScramProof, host: str) -> Principal:
        """Checks a SCRAM proof. Each wrong proof is counted, because repeats cannot be detected.

        The proof of a former password is refused without being counted. It still waits its turn,
        or the speed of the answer would let a throttled host guess that password.
        """
        async with self._failed_proofs.queued_attempt(host, proof.user):
            if not proof.verifier:
                raise _rejected("the user name or password is wrong")
        return self._valid(self._verify_proof(proof))

    async def _upgrade(self, credentials: Password, principal: Principal) -> None:
        """Replaces an imported hash with verifiers. If that fails, a later login tries again."""
        user = self._catalog.users.get(credentials.user)
        if user is None or not user.imported_hash or user.import_id != principal.proof:
            return
        self._upgrading.add(user.name)
        try:
            async with self._hashing:
                sha256, sha512 = await asyncio.to_thread(
                    scram.verifiers, credentials.password, user.former_verifiers
                )
            command = ChangeUser(
                name=user.name,
                sets_password=True,
                scram_sha256=sha256,
                scram_sha512=sha512,
                import_id=user.import_id,
                is_upgrade=True,
            )
            with suppress(RequestRefused):
                await self._access.command(lambda: command, Done, Deadline(FRESH_S))
        finally:
            self._upgrading.discard(user.name)

    def _verifier(self, name: str, mechanism: str) -> str:
        user = self._catalog.users.get(name)
        stored = user and (user.scram_sha256 if mechanism == scram.SHA_256 else user.scram_sha512)
        # Clients never see the real cluster id, and it is the same on all nodes.
        return stored or scram.decoy_verifier(name, mechanism, self._catalog.cluster_id)

    async def why_ended(self, principal: Principal) -> str:
        """Works like `why_invalid` for a principal that another node may have accepted. Raises
        RequestRefused with a retriable reason if this node may just be behind."""
        is_root = principal.method is AuthMethod.ROOT_TOKEN
        if not is_root and not self._access.controller.has_refreshed:
            await self._catch_up()
        is_asked = self.external is not None and self.external.has_provider(principal.method)
        if principal.method in PROVIDER_METHODS and not is_asked:
            return "this node does not ask the account's provider"
        why = self.why_invalid(principal)
        if not why or self.remaining_ms(principal) <= 0:
            return why
        if principal.method is AuthMethod.OIDC and self._oidc is not None:
            await self._oidc.look_for_key(principal.proof)
        elif principal.user_number and not await self._refresh():
            with unless_outdated(is_fresh=False):
                raise _rejected(why)
        return self.why_invalid(principal)

    def why_invalid(self, principal: Principal) -> str:
        """Returns why remembered credentials no longer admit a caller, or an empty string."""
        why = self.why_revoked(principal)
        if why or principal.method is not AuthMethod.PASSWORD:
            return why
        user = self._catalog.users_by_number[principal.user_number]
        return "" if principal.proof == user.password_id else _PASSWORD_CHANGED

    def why_revoked(self, principal: Principal) -> str:
        """Returns why the principal's open connections and calls must end, or an empty string."""
        if self.remaining_ms(principal) <= 0:
            method = principal.method
            return f"the {'JWT' if method is AuthMethod.OIDC else method} has expired"
        if self.external is not None and self.external.has_changed(principal):
            return GROUPS_CHANGED
        return self.why_withdrawn(principal)

    def remaining_ms(self, principal: Principal) -> float:
        """Returns the time until the principal's credentials expire."""
        return principal.expires_at_ms - self._wall_ms() if principal.expires_at_ms else inf

    def why_withdrawn(self, principal: Principal) -> str:
        """Works like `why_revoked`, but ignores an expiry and a change of groups."""
        method = principal.method
        if method is AuthMethod.NONE:
            return ""
        if method is AuthMethod.ROOT_TOKEN:
            return (
                "" if principal.proof == self.root_token.digest.hex() else "the token was revoked"
            )
        if method is AuthMethod.OIDC:
            has_key = self._oidc is not None and self._oidc.has_key(principal.proof)
            return "" if has_key else "the issuer has withdrawn the JWT's signing key"
        if method in PROVIDER_METHODS:
            return "" if self.external is None else self.external.why_withdrawn(principal)
        user = self._catalog.users_by_number.get(principal.user_number)
        if user is None:
            return f"user {principal.name} was deleted"
        if user.is_disabled:
            return f"user {principal.name} is disabled"
        is_token = method is AuthMethod.TOKEN or method is AuthMethod.ACCESS_KEY
        if is_token and principal.proof not in self._catalog.tokens:
            return f"the {method} was revoked"
        if method is AuthMethod.PASSWORD and principal.proof != user.password_id:
            is_kept = nonce_of(principal.proof) == nonce_of(user.password_id)
            return "" if is_kept else _PASSWORD_CHANGED
        return ""

    def _known(self, presented: Credentials | ClientCertificate) -> Principal | None:
        """Returns the principal if that takes no slow check. It may be invalid by now."""
        if isinstance(presented, ScramProof):
            return None  # It may be a guess, so it must pass the limit on failures.
        if isinstance(presented, ClientCertificate):
            name = presented.common_name
            expires_at_ms = presented.expires_at_ms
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
        return self._cache.verified.get(self._cache.fingerprint(presented))

    def _user(
        self, name: str, method: AuthMethod, proof: str = "", expires_at_ms: int = 0
    ) -> Principal | None:
        user = self._catalog.users.get(name)
        if user is None:
            return None
        return Principal(name, method, (), expires_at_ms, user.number, proof)

    def _valid(self, principal: Principal) -> Principal:
        if why := self.why_revoked(principal):
            raise _rejected(why)
        return principal

    def _verify(self, presented: BearerToken | SignedRequest | ClientCertificate) -> Principal:
        if (known := self._known(presented)) is not None:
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

    async def _verify_password(self, credentials: Password, user: StoredUser | None) -> Principal:
        known = self._known(credentials)
        if known is not None and not self.why_invalid(known):
            return known  # It was verified on another connection.
        if user is not None and user.imported_hash:
            check = imported_hashes.matches
            stored = user.imported_hash
        else:
            check = scram.matches
            stored = (user.scram_sha256 or user.scram_sha512) if user else ""
        matches = await asyncio.to_thread(check, credentials.password, stored)
        if user is None or not matches:
            raise _rejected("the user name or password is wrong")
        principal = Principal(user.name, AuthMethod.PASSWORD, (), 0, user.number, user.password_id)
        return self._cache.remember(credentials, principal)

    def _verify_proof(self, proof: ScramProof) -> Principal:
        user = self._catalog.users.get(proof.user)
        if user and proof.verifier in (user.scram_sha256, user.scram_sha512):
            return Principal(user.name, AuthMethod.PASSWORD, (), 0, user.number, user.password_id)
        raise _rejected("the user name or password is wrong")

    async def _verify_jwt(self, token: BearerToken) -> Principal:
        if self._oidc is None:
            raise _rejected("the token looks like a JWT, but OIDC is not configured on this node")
        return self._cache.remember(token, await self._oidc.verify(token.secret))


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
