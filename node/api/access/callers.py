"""Identifies callers ahead of their calls, for protocols with logins or with costly requests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from google.protobuf.empty_pb2 import Empty

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.rules import AUTHENTICATED, DESCRIBE_CLUSTER, AccessRule
from node.api.access.ticket import Ticket
from node.api.auth.credentials import SignInCallback
from node.api.auth.logins import LoginStore, SignOut
from node.api.auth.permissions import ANONYMOUS, Action
from node.api.auth.quotas import Traffic
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused

if TYPE_CHECKING:
    from node.api.auth.single_sign_on import SingleSignOn


class CallerApi:
    """Offers logins, and checks that let an adapter reject a request before it does any work.

    The checks grant nothing: the call that follows is admitted like any other.
    """

    def __init__(self, admission: Admission, logins: LoginStore) -> None:
        self.auth_mode = admission.mode
        self.challenge = admission.challenge
        self.has_single_sign_on = admission.single_sign_on is not None
        self._admission = admission
        self._logins = logins
        self._audit_login = admission.change("Login", _nothing, AUTHENTICATED)
        self._audit_logout = admission.change("Logout", _nothing, AUTHENTICATED)
        # This takes a ReadRequest, and checks the caller's right and quota.
        self.check_read = admission.download("Read", _nothing, AccessRule(Action.CONSUME))
        self.check_metrics = admission.query("Metrics", _nothing, DESCRIBE_CLUSTER)

    async def authenticate(self, operation: str, context: RequestContext) -> None:
        """Sets the context's principal. A rejection is audited under the name `operation`."""
        with AS_REFUSALS, await self._admission.admit(operation, context):
            pass

    async def connect(self, operation: str, context: RequestContext) -> Ticket:
        """Authenticates a connection, which counts against its quota until the ticket exits."""
        with AS_REFUSALS:
            ticket = await self._admission.admit(operation, context)
        ticket.is_login = True
        return ticket

    async def renew(self, operation: str, known: RequestContext, new: RequestContext) -> None:
        """Lets a connection and its running calls continue with the credentials of `new`."""
        await self.authenticate(operation, new)
        if new.principal.name != known.principal.name:
            refused = RequestRefused("UNAUTHENTICATED", "it belongs to another principal")
            self._admission.record_denial(operation, new, refused)
            raise refused
        self._admission.replace_principal(known.origin().connection_id, new.principal)

    def user_of_key(self, key_id: str) -> str:
        """Returns the user that an access key names, or the anonymous one. It proves nothing."""
        key = self._admission.catalog.tokens.get(key_id) if self._admission.is_enabled else None
        return ANONYMOUS.name if key is None else key.user

    def has_quota(self, context: RequestContext, traffic: Traffic) -> bool:
        return self._admission.quotas.limits(context.principal, traffic)

    def quota_wait_s(self, context: RequestContext, traffic: Traffic) -> float:
        """Returns the time until the caller's quota allows more traffic."""
        return self._admission.quotas.wait_s(context.principal, traffic)

    def quota_pauses(self, context: RequestContext, traffic: Traffic) -> Iterator[float]:
        """Yields the seconds to sleep until the caller's quota allows more traffic."""
        return self._admission.quotas.pauses(context.principal, traffic, 0)

    async def log_in(self, context: RequestContext, lifetime_s: float) -> str:
        """Verifies the context's credentials, and returns a secret that stands for them."""
        await self._audit_login(Empty(), context)
        return await self._logins.create(context.principal, lifetime_s)

    async def start_sign_in(self, redirect_uri: str) -> tuple[str, str]:
        """Returns the issuer's sign-in page, and the secret that `finish_sign_in` needs."""
        secret = self._logins.new_secret()
        return await self._single_sign_on().authorization_url(secret, redirect_uri), secret

    async def finish_sign_in(
        self, callback: SignInCallback, context: RequestContext, lifetime_s: float
    ) -> str:
        """Works like `log_in` for a browser that has returned from the issuer."""
        single_sign_on = self._single_sign_on()
        try:
            sign_in = await single_sign_on.redeem(callback, context.client_host())
            await self._logins.finish_sign_in(callback.secret)
        except RequestRefused as refused:
            self._admission.record_denial("Login", context, refused)
            raise
        context.principal = sign_in.principal
        await self._audit_login(Empty(), context)
        return await self._logins.create(context.principal, lifetime_s, sign_in)

    def _single_sign_on(self) -> SingleSignOn:
        if self._admission.single_sign_on is None:
            raise RequestRefused("BAD_REQUEST", "single sign-on is not configured on this node")
        return self._admission.single_sign_on

    async def resume(self, operation: str, secret: str, context: RequestContext) -> None:
        """Sets the context's principal to that of a login. Raises RequestRefused."""
        try:
            context.principal = await self._logins.find(secret)
        except RequestRefused as refused:
            self._admission.record_denial(operation, context, refused)
            raise
        context.is_browser_session = True

    async def log_out(self, secret: str, context: RequestContext) -> SignOut:
        """Ends a login, if there is one."""
        sign_out = await self._logins.end(secret)
        if sign_out.principal is not None:
            # A login outlasts its token while that awaits renewal.
            context.principal = replace(sign_out.principal, expires_at_ms=0)
            with suppress(RequestRefused):  # The login has ended, even if its user is over a quota.
                await self._audit_logout(Empty(), context)
        return sign_out


async def _nothing(_request: object, _context: RequestContext) -> Empty:
    return Empty()
