"""Logs external accounts in, and keeps asking their providers while they are in use.

gRPC and HTTP clients send their password with every call, and many devices may share one. An answer
is therefore remembered as an *account*, under a fingerprint of the credentials. How it is checked
again depends on the stamp that the provider has given it:

    PASSWORD_STAMP  The account is looked up, and ends if its stamp differs. No password is kept.
    ENTRY_STAMP     The account is looked up. If its stamp differs, the login is repeated.
    none            The login is repeated.

Repeating a login with a password that has changed counts as a failed login at the provider. It is
therefore done only while the account is in use.

This module closes no connection. Admission reviews each connection and call every second, and
learns from `why_withdrawn` and `has_changed` what the provider has said since. Those reviews also
show which accounts are still in use. A console session belongs to all nodes, so it takes an
*exported* account along, and login_renewals.py has that checked.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import count
from math import inf
from typing import NamedTuple

from cachetools import FIFOCache

from cluster.tasks import TaskGroup
from node.api.auth.credentials import Password, ProviderUnavailable
from node.api.auth.failed_logins import FailedLogins
from node.api.auth.permissions import AuthMethod, Principal
from node.api.auth.providers.calls import CALLS_MAX, ProviderCalls
from node.api.auth.providers.local_secrets import LocalSecrets
from node.api.auth.providers.provider import (
    PASSWORD_STAMP,
    Directory,
    LoginDenied,
    Provider,
    ProviderFailed,
)
from node.api.auth.providers.sealed_passwords import seal, unseal
from node.api.auth.tokens import RootToken
from node.base.background.timing import every
from node.base.counters import NodeCounters
from node.base.rpc.errors import RequestRefused
from node.store.metadata.catalog import TopicCatalog

ANSWER_REUSE_S = 15.0  # for further connections with the same credentials
DENIAL_REUSE_S = 2.0
IDLE_S_MAX = 600  # An account that nothing has used for so long is forgotten.
ACCOUNTS_MAX = 200_000
_IDLE_STEP_S = 2  # Admission reviews what is in use more often than this.
_DENIALS_MAX = 10_000
_RECHECKS_MAX = CALLS_MAX // 2  # The other turns are left to new logins.
_RECHECK_RETRY_S = 5.0
_RETRY_MS = 1_000
_WRONG = "the user name or password is wrong"


@dataclass(slots=True)
class _Account:
    fingerprint: bytes
    credentials: Password | None  # if a recheck may have to repeat the login
    principal: Principal  # Its `proof` identifies this object.
    stamp: str
    logged_in_at: float = -inf
    recheck_at: float = -inf
    idle_s: int = 0

    @property
    def name(self) -> str:
        return self.principal.name.partition(":")[2]

    @property
    def may_be_rechecked(self) -> bool:
        return self.credentials is None or self.idle_s <= _IDLE_STEP_S


class ExportedAccount(NamedTuple):
    principal: Principal  # Its `proof` is the stamp.
    sealed_password: bytes  # It is empty if no recheck needs it.
    recheck_in_s: float


class ExternalAccounts:
    """Asks the providers about the names that are not those of local users."""

    def __init__(
        self,
        providers: Sequence[Provider],
        *,
        recheck_s: float,
        catalog: TopicCatalog,
        root_token: RootToken,
        failed_logins: FailedLogins,
        digest: Callable[..., bytes],
        counters: NodeCounters,
        tasks: TaskGroup,
    ) -> None:
        self._calls = {one.method: ProviderCalls(one, counters) for one in providers}
        self.recheck_s = recheck_s
        self._reuse_s = min(ANSWER_REUSE_S, recheck_s or ANSWER_REUSE_S)
        self._catalog = catalog
        self._root_token = root_token
        self._failed_logins = failed_logins
        self._digest = digest
        self._tasks = tasks
        self._now = asyncio.get_running_loop().time
        self._proof_prefix = f"{secrets.token_hex(8)}."
        self._numbers = count()
        self._by_fingerprint: dict[bytes, _Account] = {}
        self._by_proof: dict[str, _Account] = {}
        self._denied_at = FIFOCache[bytes, float](_DENIALS_MAX)  # by fingerprint
        self._running: dict[bytes, asyncio.Task[Principal | RequestRefused]] = {}
        self._local = LocalSecrets((), (), root_token)
        self._local_edits = -1  # the catalog's `edits` that `_local` reflects
        tasks.start(self._forget_idle(), name="idle external accounts")
        for method, calls in self._calls.items():
            tasks.start(calls.watch_recovery(), name=f"recovery of the {method} provider")
            if recheck_s:
                tasks.start(self._recheck_all(method), name=f"{method} accounts")

    def warnings(self) -> list[str]:
        return [text for calls in self._calls.values() for text in calls.warnings()]

    def known(self, credentials: Password) -> Principal | None:
        """Returns the provider's latest answer, unless a recheck was left out since then."""
        account = self._by_fingerprint.get(self._fingerprint(credentials))
        if account is None:
            return None
        is_unchecked = account.recheck_at <= self._now() and not account.may_be_rechecked
        if is_unchecked and not self._calls[account.principal.method].problem:
            return None
        return account.principal

    def export(self, principal: Principal, secret: str) -> ExportedAccount:
        """Returns what any node needs to check a browser's login, whose cookie has the secret."""
        account = self._by_proof.get(principal.proof)
        if account is None:
            raise RequestRefused("UNAUTHENTICATED", _no_longer_accepted(principal))
        return ExportedAccount(
            replace(account.principal, proof=account.stamp),
            seal(account.credentials, secret) if account.credentials else b"",
            max(0.0, account.recheck_at - self._now()),
        )

    async def check_exported(self, principal: Principal, sealed: bytes, secret: str) -> Principal:
        """Returns the principal with its current stamp. Raises RequestRefused."""
        credentials = unseal(sealed, secret) if sealed else None
        account = _Account(b"", credentials, principal, principal.proof)
        calls = self._calls[principal.method]
        try:
            if self._local_secrets().has_name(account.name):
                raise LoginDenied
            async with calls.turn():
                answer = await _ask_again(account, calls)
        except LoginDenied:
            raise RequestRefused("UNAUTHENTICATED", _no_longer_accepted(principal)) from None
        except ProviderFailed:
            raise _unavailable(f"{calls.provider.title} cannot check the login now") from None
        if (answer.name, answer.groups) != (principal.name, principal.groups):
            raise RequestRefused("UNAUTHENTICATED", "the account's groups have changed")
        return answer

    def has_provider(self, method: AuthMethod) -> bool:
        return method in self._calls

    async def log_in(self, credentials: Password, host: str, *, is_fresh: bool) -> Principal:
        """Raises RequestRefused. `is_fresh` states that the catalog has all local users."""
        if self._local_secrets().why_withheld(credentials):
            raise RequestRefused("UNAUTHENTICATED", _WRONG)
        self._failed_logins.check(host, credentials.user)
        fingerprint = self._fingerprint(credentials)
        account = self._by_fingerprint.get(fingerprint)
        if account is not None and self._now() - account.logged_in_at < self._reuse_s:
            account.idle_s = 0
            return account.principal
        if account is None and not is_fresh:
            raise RequestRefused("UNAUTHENTICATED", "the name may be that of a new local user")
        denied_at = self._denied_at.get(fingerprint)
        if denied_at is not None and self._now() - denied_at < DENIAL_REUSE_S:
            raise RequestRefused("UNAUTHENTICATED", _WRONG)
        if fingerprint not in self._running:
            attempt = self._attempt(fingerprint, credentials, host)
            self._running[fingerprint] = self._tasks.start(attempt, name="external login")
        # The attempt outlives a caller that gives up, so that a wrong guess is always counted.
        outcome = await asyncio.shield(self._running[fingerprint])
        if isinstance(outcome, RequestRefused):
            raise type(outcome).from_error(outcome.error)  # Each waiter needs its own traceback.
        return outcome

    def why_withdrawn(self, principal: Principal) -> str:
        """Returns why the account's login has ended, or an empty string. It counts as a use."""
        if account := self._by_proof.get(principal.proof):
            account.idle_s = 0
            return ""
        if not principal.proof.startswith(self._proof_prefix):
            return ""  # This is a console session, which has just been checked.
        return _no_longer_accepted(principal)

    def has_changed(self, principal: Principal) -> bool:
        """Returns whether the provider now reports other groups or another name."""
        account = self._by_proof.get(principal.proof)
        if account is None or account.principal is principal:
            return False
        return account.principal != principal

    async def _attempt(
        self, fingerprint: bytes, credentials: Password, host: str
    ) -> Principal | RequestRefused:
        """Returns a refusal instead of raising it, since that would fail the task's owner."""
        try:
            principal = await self._ask_providers(credentials, host)
            return self._remember(fingerprint, credentials, principal)
        except LoginDenied:
            if fingerprint not in self._denied_at:  # A repeated wrong password is no new guess.
                self._failed_logins.record(host, credentials.user)
            self._note_denial(fingerprint)
            return RequestRefused("UNAUTHENTICATED", _WRONG)
        except RequestRefused as refused:
            return refused
        finally:
            del self._running[fingerprint]

    async def _ask_providers(self, credentials: Password, host: str) -> Principal:
        """Returns the first acceptance. Raises LoginDenied only if every provider denies."""
        known = self._by_fingerprint.get(self._fingerprint(credentials))
        silent = ""
        for method, calls in self._calls.items():
            try:
                async with calls.turn():
                    # A burst of guesses must see the failures that occurred while it waited.
                    self._failed_logins.check(host, credentials.user)
                    return await calls.log_in(credentials)
            except LoginDenied:
                continue
            except ProviderFailed:
                silent = calls.provider.title
                # Another provider's acceptance would replace the principal of open connections.
                if known is not None and known.principal.method is method:
                    break
                if not calls.problem:  # It is only busy, and its crowd must not flood the next.
                    break
        if silent:
            raise _unavailable(f"{silent} cannot check the login now")
        raise LoginDenied

    def _remember(self, fingerprint: bytes, credentials: Password, answer: Principal) -> Principal:
        self._denied_at.pop(fingerprint, None)
        account = self._by_fingerprint.get(fingerprint)
        if account is not None and _has_new_password(account, answer):
            self._forget(account)
            account = None
        if account is None:
            is_needed = self.recheck_s and not answer.proof.startswith(PASSWORD_STAMP)
            account = self._add(fingerprint, credentials if is_needed else None, answer)
        account.idle_s = 0
        account.logged_in_at = self._now()
        self._update(account, answer)
        return account.principal

    def _add(self, fingerprint: bytes, credentials: Password | None, answer: Principal) -> _Account:
        if len(self._by_proof) >= ACCOUNTS_MAX:
            raise _unavailable("too many external accounts are logged in")
        proof = f"{self._proof_prefix}{next(self._numbers)}"
        account = _Account(fingerprint, credentials, replace(answer, proof=proof), answer.proof)
        self._by_fingerprint[fingerprint] = account
        self._by_proof[proof] = account
        return account

    def _update(self, account: _Account, answer: Principal) -> None:
        principal = replace(answer, proof=account.principal.proof)
        if principal != account.principal:
            account.principal = principal
        account.stamp = answer.proof
        account.recheck_at = self._now() + self.recheck_s

    def _note_denial(self, fingerprint: bytes) -> None:
        if account := self._by_fingerprint.get(fingerprint):
            self._forget(account)
        self._denied_at[fingerprint] = self._now()

    def _forget(self, account: _Account) -> None:
        if self._by_proof.pop(account.principal.proof, None) is not None:
            del self._by_fingerprint[account.fingerprint]

    async def _forget_idle(self) -> None:
        """Counts ticks instead of reading the clock, since a paused process reviews nothing."""
        async for _ in every(_IDLE_STEP_S):
            for account in list(self._by_proof.values()):
                account.idle_s += _IDLE_STEP_S
                # The client of an idle gRPC connection could not log in again during a failure.
                is_failing = self._calls[account.principal.method].problem
                if account.idle_s > IDLE_S_MAX and not is_failing:
                    self._forget(account)

    async def _recheck_all(self, method: AuthMethod) -> None:
        async for _ in every(1.0):
            now = self._now()
            due = [
                account
                for account in self._by_proof.values()
                if account.recheck_at <= now
                and account.principal.method is method
                and account.may_be_rechecked
            ]
            line = deque(sorted(due, key=lambda account: account.recheck_at))
            workers = range(min(len(line), _RECHECKS_MAX))
            await asyncio.gather(*(self._recheck(line, self._calls[method]) for _ in workers))

    async def _recheck(self, line: deque[_Account], calls: ProviderCalls[Provider]) -> None:
        """Checks accounts until the line is empty or the provider fails, which ends no login."""
        while line:
            account = line.popleft()
            if self._local_secrets().has_name(account.name):
                self._forget(account)  # A local user has been given its name.
                continue
            try:
                async with calls.turn():
                    self._update(account, await _ask_again(account, calls))
            except LoginDenied:
                self._forget(account)
            except ProviderFailed:
                account.recheck_at = self._now() + _RECHECK_RETRY_S
                return

    def _fingerprint(self, credentials: Password) -> bytes:
        """Only an HTTP service sees MQTT's client id and virtual host, and may depend on them."""
        is_seen = AuthMethod.HTTP in self._calls
        device = (credentials.mqtt_client_id, credentials.mqtt_vhost) if is_seen else None
        return self._digest(credentials.user, credentials.password, repr(device))

    def _local_secrets(self) -> LocalSecrets:
        catalog = self._catalog
        if self._local_edits != catalog.edits:
            self._local_edits = catalog.edits
            keys = (token for token in catalog.tokens.values() if token.signing_secret)
            texts = (text for key in keys for text in (key.token_id, key.signing_secret))
            self._local = LocalSecrets(catalog.users, texts, self._root_token)
        return self._local


async def _ask_again(account: _Account, calls: ProviderCalls[Provider]) -> Principal:
    """Returns the provider's current answer. Raises LoginDenied or ProviderFailed."""
    if account.stamp and isinstance(calls.provider, Directory):
        found = await calls.run(calls.provider.look_up(account.name))
        if found.proof == account.stamp:
            return found
        if _has_new_password(account, found):
            raise LoginDenied("the password was changed")
    if account.credentials is None:
        raise LoginDenied("the password may have been changed")
    return await calls.log_in(account.credentials)


def _has_new_password(account: _Account, answer: Principal) -> bool:
    return answer.proof.startswith(PASSWORD_STAMP) and answer.proof != account.stamp


def _no_longer_accepted(principal: Principal) -> str:
    return f"the login of {principal.name} is no longer accepted"


def _unavailable(why: str) -> ProviderUnavailable:
    return ProviderUnavailable("THROTTLED", f"{why}; try again", retry_after_ms=_RETRY_MS)
