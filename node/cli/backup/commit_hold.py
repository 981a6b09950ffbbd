"""Keeps transactions from committing while a backup takes its last snapshots of partitions.

A *hold* is a lease on the transaction coordinators, which delay commits until it is released or
expires. cut.py explains why a backup needs it.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from typing import NamedTuple

from node.base.background.timing import every
from node.base.rpc import backup_methods as methods
from node.cli.backup.calls import BackupCalls
from node.v1 import backup_pb2 as pb
from quorumq.errors import QuorumqError

# Commits wait this long for a backup that has died.
HOLD_S = 10.0
# A backup that needs longer lets the waiting commits pass, and tries again.
HELD_S_MAX = 45.0
_RENEW_EVERY_S = 3.0


class _Hold(NamedTuple):
    holder: int  # A random id.
    has_coordinators: bool
    asked_at: float


class CommitHold:
    """Extends a hold by taking the next one before it releases the last.

    The coordinators confirm a release only if the hold has lasted until then, so a hold that has
    expired or was lost cannot go unnoticed.
    """

    def __init__(self, calls: BackupCalls) -> None:
        self._calls = calls
        self._hold: _Hold | None = None
        self._began_at = 0.0
        self._changing = asyncio.Lock()

    @property
    def is_held(self) -> bool:
        return self._hold is not None

    async def begin(self) -> None:
        """Returns when no transaction has committed in only some of its partitions."""
        async with self._changing:
            self._hold = await self._take()
            self._began_at = self._hold.asked_at

    async def end(self) -> bool:
        """Returns whether commits have certainly been held ever since `begin`."""
        async with self._changing:
            hold, self._hold = self._hold, None
            return hold is not None and await self._release(hold)

    async def keep_renewing(self) -> None:
        async for _ in every(_RENEW_EVERY_S):
            async with self._changing:
                if self._hold is not None:
                    self._hold = await self._renewed(self._hold)

    async def _renewed(self, old: _Hold) -> _Hold | None:
        """Replaces a hold. Returns None, with nothing held, after a gap or after HELD_S_MAX."""
        new = None
        if _now() < self._began_at + HELD_S_MAX:
            with suppress(QuorumqError):
                new = await self._take()
        if await self._release(old):
            return new
        if new is not None:
            await self._release(new)
        return None

    async def _take(self) -> _Hold:
        holder = int(secrets.token_hex(8), 16) or 1
        asked_at = _now()
        request = pb.HoldCommitsRequest(holder=holder, duration_ms=int(HOLD_S * 1000))
        response = await self._calls.call(methods.HOLD_COMMITS, request)
        return _Hold(holder, response.has_coordinators, asked_at)

    async def _release(self, hold: _Hold) -> bool:
        """Releases a hold, and returns whether it has certainly lasted until now."""
        # After an expiry, a delayed copy of the request could have begun the same hold again.
        is_in_time = _now() < hold.asked_at + HOLD_S
        request = pb.HoldCommitsRequest(holder=hold.holder, has_coordinators=hold.has_coordinators)
        try:
            await self._calls.call(methods.HOLD_COMMITS, request)
        except QuorumqError:
            return False
        return is_in_time


def _now() -> float:
    return asyncio.get_running_loop().time()
