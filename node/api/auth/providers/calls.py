"""Limits the calls to one login provider, and tracks whether it answers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import asynccontextmanager, contextmanager
from math import inf
from typing import Protocol

from node.api.auth.credentials import Password
from node.api.auth.permissions import AuthMethod, Principal
from node.api.auth.providers.provider import LoginDenied, PasswordWithheld, Provider, ProviderFailed
from node.base.background.timing import every
from node.base.background.weak import ignore
from node.base.counters import NodeCounters

logger = logging.getLogger(__name__)

CALLS_MAX = 16
WAITING_MAX = 4_096
WAIT_S_MAX = 4.0  # With the default timeout, a login ends within the 10 s that AMQP and MQTT allow.
PROBE_EVERY_S = 5.0
_PAUSE_AFTER_FAILURE_S = 1.0
_BUSY_WARNING_S = 30.0


class Watched(Protocol):
    """The part of a `Provider` that the OIDC issuer has too."""

    method: AuthMethod
    title: str

    async def probe(self) -> None: ...


class ProviderCalls[P_co: Watched]:
    """Lets CALLS_MAX calls run at a time, in order of arrival.

    A failed call keeps its turn for a further second, so clients that retry cannot flood a provider
    that fails quickly. The other turns stay usable, because the failure may concern only one name.
    """

    def __init__(self, provider: P_co, counters: NodeCounters) -> None:
        self.provider = provider
        self.problem = ""  # why the latest call has failed, or empty if it was answered
        self._counters = counters
        self._turns = asyncio.Semaphore(CALLS_MAX)
        self._waiting = 0
        self._now = asyncio.get_running_loop().time
        self._failed_at = -inf
        self._busy_at = -inf  # when a login last found no turn

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Waits until a call may start. Raises ProviderFailed if that takes too long."""
        await self._take_turn()
        pause_s = 0.0
        try:
            yield
        except ProviderFailed:
            pause_s = _PAUSE_AFTER_FAILURE_S
            raise
        finally:
            if pause_s:
                asyncio.get_running_loop().call_later(pause_s, self._turns.release)
            else:
                self._turns.release()

    async def log_in(self: ProviderCalls[Provider], credentials: Password) -> Principal:
        """Must be called within a `turn`. Raises LoginDenied or ProviderFailed."""
        return await self.run(self.provider.log_in(credentials, ignore))

    async def run[T](self, check: Awaitable[T]) -> T:
        """Awaits a call that checks a login, and counts its outcome. Must be called within a
        `turn`. Raises LoginDenied or ProviderFailed."""
        try:
            with _contained():
                answer = await check
        except PasswordWithheld:
            self._count("denied")  # That says nothing about whether the provider answers.
            raise
        except LoginDenied:
            self._count("denied")
            self._set_problem("")
            raise
        except ProviderFailed as failure:
            self._count("failed")
            self.note_failure(failure)
            raise
        self._count("allowed")
        self._set_problem("")
        return answer

    def note_failure(self, failure: ProviderFailed) -> None:
        """Warns about the provider until it answers a call or a probe."""
        self._failed_at = self._now()
        self._set_problem(str(failure))

    async def watch_recovery(self) -> None:
        """Ends the warning about a failure even if nobody logs in afterwards."""
        async for _ in every(PROBE_EVERY_S):
            # While logins arrive, they tell more than a probe does.
            if self.problem and self._now() - self._failed_at >= PROBE_EVERY_S:
                await self._probe()

    async def _probe(self) -> None:
        try:
            with _contained():
                await self.provider.probe()
        except ProviderFailed:
            return
        self._set_problem("")

    async def _take_turn(self) -> None:
        if self._turns.locked() and (self.problem or self._waiting >= WAITING_MAX):
            raise self._busy()
        self._waiting += 1
        try:
            async with asyncio.timeout(WAIT_S_MAX):
                await self._turns.acquire()
        except TimeoutError:
            raise self._busy() from None
        finally:
            self._waiting -= 1

    def _busy(self) -> ProviderFailed:
        self._count("busy")
        if not self.problem:
            self._busy_at = self._now()
        return ProviderFailed("too many logins are waiting")

    def _count(self, outcome: str) -> None:
        self._counters.provider_logins[self.provider.method.value, outcome] += 1

    def _set_problem(self, problem: str) -> None:
        if problem and not self.problem:
            logger.warning("%s cannot check logins: %s", self.provider.title, problem)
            self._counters.failing_login_providers_now += 1
        elif self.problem and not problem:
            logger.info("%s answers again", self.provider.title)
            self._counters.failing_login_providers_now -= 1
        self.problem = problem

    def warnings(self) -> list[str]:
        title = self.provider.title
        if self.problem:
            return [f"{title} cannot check logins: {self.problem}"]
        if self._now() - self._busy_at < _BUSY_WARNING_S:
            return [f"{title} answers too slowly for the logins that arrive, so some must retry"]
        return []


@contextmanager
def _contained() -> Iterator[None]:
    """Keeps an answer that a library does not expect from ending the node's tasks."""
    try:
        yield
    except LoginDenied, ProviderFailed:
        raise
    except Exception as error:  # Its text may quote a password.
        raise ProviderFailed(f"the call ended with {type(error).__name__}") from None
