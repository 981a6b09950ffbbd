"""Signs people in to the console at the OIDC issuer, and renews their tokens.

1. `SingleSignOn.authorization_url` derives the state, the nonce and the PKCE verifier from a random
   secret, which only the browser's tab keeps. A node therefore stores nothing for an anonymous
   caller, and any node can finish the sign-in.
2. The issuer sends the browser back to the console's page, which posts the code and the secret.
3. `SingleSignOn.redeem` exchanges the code for tokens, and returns a `SignIn`.

The result is an ordinary login of logins.py. login_renewals.py decides when it is renewed.
"""

from __future__ import annotations

import hashlib
import hmac
from base64 import urlsafe_b64encode
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

from cluster.tasks import TaskGroup
from node.api.auth.credentials import SignInCallback
from node.api.auth.failed_logins import FailedLogins
from node.api.auth.oidc import Claims, OidcVerifier, without_nulls
from node.api.auth.oidc_client import OidcClient, Tokens
from node.api.auth.options import OidcOptions
from node.api.auth.permissions import Principal
from node.base.counters import NodeCounters
from node.base.rpc.errors import RequestRefused


class SignIn(NamedTuple):
    principal: Principal
    subject: str  # of the ID token
    tokens: Tokens
    sign_out_url: str  # It is empty if the issuer has none, and lacks the ID token.


@dataclass(eq=False, repr=False)
class SingleSignOn:
    """Starts and finishes sign-ins. Its methods raise RequestRefused, as those of OidcClient do."""

    options: OidcOptions
    verifier: OidcVerifier
    failures: FailedLogins
    wall_ms: Callable[[], int]
    tasks: TaskGroup
    counters: NodeCounters

    def __post_init__(self) -> None:
        assert self.options.client is not None
        self._client_id = self.options.client.client_id
        self.client = OidcClient(self.options, self.options.client, self.counters)
        self.tasks.start(self.client.calls.watch_recovery(), name="recovery of the OIDC issuer")

    async def authorization_url(self, secret: str, redirect_uri: str) -> str:
        parameters = {
            "redirect_uri": redirect_uri,
            "state": _derived(secret, "state"),
            "nonce": _derived(secret, "nonce"),
            "code_challenge": _sha256(_derived(secret, "verifier")),
            "code_challenge_method": "S256",
        }
        return await self.client.authorization_url(parameters)

    async def redeem(self, callback: SignInCallback, host: str) -> SignIn:
        secret = callback.secret
        with self.failures.unguessable_attempt(host):
            if not hmac.compare_digest(callback.state.encode(), _derived(secret, "state").encode()):
                raise _rejected("this sign-in was not started in this browser tab")
            code_verifier = _derived(secret, "verifier")
            tokens = await self.client.redeem(callback.code, code_verifier, callback.redirect_uri)
            identity = await self.verifier.claims_of_id_token(tokens.id_token)
            if identity.values.get("nonce") != _derived(secret, "nonce"):
                raise _rejected("the ID token is invalid: it belongs to another sign-in")
            access = await self._access_claims(tokens)
            principal = self.verifier.principal_of(access or identity)
            groups = self._groups_in(access, identity) or ()
        name = identity.display_name or principal.display_name
        principal = replace(principal, groups=groups, display_name=name)
        subject = str(identity.values.get("sub", ""))
        sign_out_url = self.client.end_session_url(callback.redirect_uri)
        return SignIn(principal, subject, tokens, sign_out_url)

    async def renewed(self, previous: Principal, subject: str, tokens: Tokens) -> Principal:
        """Returns the principal after a renewal. `subject` is that of the sign-in's ID token.

        The issuer need not send an ID token again, nor repeat the groups in it (OIDC Core 12.2).
        Its UserInfo endpoint then tells the groups.
        """
        identity = None
        if tokens.id_token:
            identity = await self.verifier.claims_of_id_token(tokens.id_token)
        access = await self._access_claims(tokens)
        claims = access or identity
        if claims is None:
            expires_at_ms = self.wall_ms() + tokens.lifetime_s * 1000
            key_id = self.verifier.current_key(previous.proof)
            principal = replace(previous, expires_at_ms=expires_at_ms, proof=key_id)
        else:
            principal = self.verifier.principal_of(claims)
        if principal.name != previous.name:
            raise _rejected("the renewed token belongs to another principal")
        groups = self._groups_in(access, identity)
        if groups is None and (previous.groups or claims is None):
            user_info = await self.client.user_info(tokens.access_token)
            if user_info is not None:
                groups = self._groups_in_user_info(user_info, subject)
            elif claims is None:  # This issuer tells the groups only at a sign-in.
                groups = previous.groups
        if groups is None and previous.groups:
            raise _rejected("the identity provider no longer names the account's groups")
        return replace(principal, groups=groups or (), display_name=previous.display_name)

    async def _access_claims(self, tokens: Tokens) -> Claims | None:
        """Verifies the access token, as if a client had presented it.

        Some issuers have opaque access tokens. An ID token is issued for the client, so it serves
        instead if the client id is the audience. This then returns None.
        """
        try:
            return await self.verifier.claims_of(tokens.access_token)
        except RequestRefused:
            if self.options.audience != self._client_id:
                raise
        return None

    def _groups_in(self, *tokens: Claims | None) -> tuple[str, ...] | None:
        """Returns the groups of the first token that mentions any."""
        for claims in filter(None, tokens):
            if (groups := self.verifier.groups_in(claims.values)) is not None:
                return groups
        return None

    def _groups_in_user_info(
        self, user_info: dict[str, object], subject: str
    ) -> tuple[str, ...] | None:
        if user_info.get("sub") != subject:
            raise _rejected("the identity provider describes another account")
        return self.verifier.groups_in(without_nulls(user_info))


def _derived(secret: str, purpose: str) -> str:
    return _sha256(f"{purpose}:{secret}")


def _sha256(text: str) -> str:
    """Returns the digest in the form of RFC 7636."""
    return urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).decode().rstrip("=")


def _rejected(why: str) -> RequestRefused:
    return RequestRefused("UNAUTHENTICATED", why)
