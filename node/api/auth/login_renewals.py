"""Asks again about the logins of browsers that the OIDC issuer or a login provider has accepted.

A *renewal* obtains new tokens from the issuer, or has a provider check the account. Only requests
cause renewals. A closed console therefore costs nothing, repeats no password, and does not keep the
issuer's session from reaching its idle limit.

A refresh token may be valid only once, and requests reach all nodes. A node therefore first
publishes that it begins an attempt, and goes on only if no other node knows of a better one.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.api.auth.login_copies import (
    LoginCopies,
    copy_of,
    ended,
    principal_in,
    principal_message,
    reaches_half,
)
from node.api.auth.permissions import AuthMethod
from node.base.background.timing import poll_until
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.v1 import logins_pb2 as pb

if TYPE_CHECKING:
    from node.api.auth.authenticator import Authenticator
    from node.api.auth.single_sign_on import SignIn

RENEW_AFTER_MS_MAX = 60_000  # Only a renewal shows that an account was disabled or left a group.
RETRY_MS = 5_000
_RENEW_AFTER_MS_MIN = 1_000
_ATTEMPT_MS_MAX = 45_000  # After this time, another node takes the renewing one for lost.
# A request waits briefly for a renewal that has just become due, so that a slow provider does not
# slow down the console. It waits longer if the login has been idle, or its token has expired.
_PATIENCE_MS = 1_500
_RECHECK_PATIENCE_MS = 300
_OVERDUE_MS = 10_000
_WAIT_MS_MAX = 10_000
_POLL_S = 0.05


class LoginRenewals:
    """Keeps the principal of a login in step with the person's account."""

    def __init__(
        self,
        copies: LoginCopies,
        authenticator: Authenticator,
        tasks: TaskGroup,
        wall_ms: Callable[[], int],
    ) -> None:
        self._copies = copies
        self._sign_on = authenticator.single_sign_on
        self._accounts = authenticator.external
        self._tasks = tasks
        self._wall_ms = wall_ms

    def add_sign_in(self, login: pb.Login, sign_in: SignIn) -> None:
        """Completes a new login that comes from single sign-on."""
        login.sign_out_url = sign_in.sign_out_url
        login.issuer.subject = sign_in.subject
        login.issuer.id_token = sign_in.tokens.id_token
        login.issuer.refresh_token = sign_in.tokens.refresh_token
        if sign_in.tokens.refresh_token:
            self._schedule_refresh(login)

    def add_account(self, login: pb.Login, secret: str) -> None:
        """Completes a new login of an external account. Raises RequestRefused."""
        assert self._accounts is not None
        exported = self._accounts.export(principal_in(login.principal), secret)
        login.principal.CopyFrom(principal_message(exported.principal))
        login.sealed_password = exported.sealed_password
        if self._accounts.recheck_s:
            login.renewal.due_at_ms = self._wall_ms() + round(exported.recheck_in_s * 1000)

    async def renew_if_due(self, login: pb.Login, secret: str) -> None:
        """Returns when a request should go on with the login as it is stored by then."""
        if 0 < login.renewal.due_at_ms <= self._wall_ms():
            if self._is_renewable(login):
                self._begin(copy_of(login), secret)
            elif self._is_overdue(login) and not login.issuer.refresh_token:
                raise RequestRefused("THROTTLED", "this node cannot check the session's account")
        deadline = Deadline(_WAIT_MS_MAX / 1000)
        await poll_until(lambda: not self._is_awaited(login.digest), _POLL_S, deadline)

    def _is_renewable(self, login: pb.Login) -> bool:
        if login.issuer.refresh_token:
            return self._sign_on is not None
        accounts = self._accounts
        return accounts is not None and accounts.has_provider(AuthMethod(login.principal.method))

    def _is_awaited(self, digest: bytes) -> bool:
        login = self._copies.open.get(digest)
        if login is None or not login.renewal.node_id:
            return False
        return self._wall_ms() < login.renewal.awaited_until_ms or self._has_expired(login)

    def _is_overdue(self, login: pb.Login) -> bool:
        return self._wall_ms() > login.renewal.due_at_ms + _OVERDUE_MS

    def _has_expired(self, login: pb.Login) -> bool:
        return 0 < login.principal.expires_at_ms <= self._wall_ms()

    def _begin(self, attempt: pb.Login, secret: str) -> None:
        patience_ms = _PATIENCE_MS if attempt.issuer.refresh_token else _RECHECK_PATIENCE_MS
        if self._is_overdue(attempt):
            patience_ms = _WAIT_MS_MAX
        renewal = attempt.renewal
        renewal.attempts += 1
        renewal.node_id = self._copies.node_id
        renewal.began_at_ms = self._wall_ms()
        renewal.awaited_until_ms = renewal.began_at_ms + patience_ms
        renewal.due_at_ms = renewal.began_at_ms + _ATTEMPT_MS_MAX
        with suppress(TaskGroupClosing):
            # The task outlives the request, or the new refresh token could be lost.
            self._tasks.start(self._attempt(attempt, secret), name="renewal of a login")
            self._copies.keep(attempt)

    async def _attempt(self, attempt: pb.Login, secret: str) -> None:
        reaches = await self._copies.publish(attempt)
        if self._copies.get(attempt.digest) != attempt:
            return
        outcome = copy_of(attempt)
        outcome.renewal.node_id = 0
        try:
            if not attempt.issuer.refresh_token:
                await self._recheck(outcome, secret)
            elif reaches_half(reaches) or self._has_expired(attempt):
                await self._refresh(outcome)
            else:  # A node that is cut off would use up the refresh token that the others need.
                outcome.renewal.due_at_ms = self._wall_ms() + RETRY_MS
        except RequestRefused as refused:
            outcome.renewal.due_at_ms = self._wall_ms() + RETRY_MS
            if refused.reason == "UNAUTHENTICATED" and await self._is_still_latest(attempt):
                outcome = ended(attempt, refused.error.message)
        await self._copies.publish(outcome)

    async def _is_still_latest(self, attempt: pb.Login) -> bool:
        """If this process was paused, another node may have used the refresh token meanwhile."""
        if self._wall_ms() >= attempt.renewal.due_at_ms:
            with suppress(RequestRefused):  # The node is stopping.
                await self._copies.catch_up()
        return self._copies.get(attempt.digest) == attempt

    async def _recheck(self, login: pb.Login, secret: str) -> None:
        assert self._accounts is not None
        principal = principal_in(login.principal)
        checked = await self._accounts.check_exported(principal, login.sealed_password, secret)
        login.principal.CopyFrom(principal_message(checked))
        login.renewal.successes += 1
        after_ms = round(self._accounts.recheck_s * 1000)
        login.renewal.due_at_ms = self._wall_ms() + after_ms if after_ms else 0

    async def _refresh(self, login: pb.Login) -> None:
        """Updates the login. It has the new refresh token even if a later step fails."""
        assert self._sign_on is not None
        issuer = login.issuer
        tokens = await self._sign_on.client.refresh(issuer.refresh_token)
        issuer.refresh_token = tokens.refresh_token or issuer.refresh_token
        login.renewal.successes += 1
        renewed = await self._sign_on.renewed(principal_in(login.principal), issuer.subject, tokens)
        login.principal.CopyFrom(principal_message(renewed))
        self._schedule_refresh(login)

    def _schedule_refresh(self, login: pb.Login) -> None:
        now_ms = self._wall_ms()
        half_ms = (login.principal.expires_at_ms - now_ms) // 2
        after_ms = min(max(half_ms, _RENEW_AFTER_MS_MIN), RENEW_AFTER_MS_MAX)
        login.renewal.due_at_ms = now_ms + after_ms
