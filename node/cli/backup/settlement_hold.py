"""Keeps consumers from making progress while a backup takes its last captures.

cut.py explains why a backup needs that, and node/store/metadata/settlement_holds.py is the side of
the nodes.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from cluster.tasks import TaskGroup
from node.base.background.timing import wait_at_most
from node.base.rpc import backup_methods as methods
from node.cli.backup.calls import BackupCalls
from node.v1 import backup_pb2 as pb
from quorumq.errors import QuorumqError

HOLD_S = 5.0  # Consumers wait this long for a backup that has died.
_RENEW_EVERY_S = 1.0


@dataclass(slots=True)
class SettlementHold:
    """One hold on all nodes. `is_intact` stays true while it covers every capture in `check`."""

    tokens: frozenset[int]
    is_intact: bool = True

    def check(self, covering_tokens: Iterable[int]) -> None:
        self.is_intact &= not self.tokens.isdisjoint(covering_tokens)


@asynccontextmanager
async def settlements_held(calls: BackupCalls, held_s_max: float) -> AsyncIterator[SettlementHold]:
    """Holds settlements until the block ends, but for at most `held_s_max`, so that a partition
    which does not answer cannot stop the consumers of all others. Raises QuorumqError."""
    holder = int(secrets.token_hex(8), 16) or 1

    async def hold_for(duration_s: float) -> pb.HoldSettlementsResponse:
        request = pb.HoldSettlementsRequest(holder=holder, duration_ms=int(duration_s * 1000))
        return await calls.call(methods.HOLD_SETTLEMENTS, request)

    async def keep_renewing() -> None:
        loop = asyncio.get_running_loop()
        last_renewal_at = loop.time() + held_s_max - HOLD_S
        while loop.time() + _RENEW_EVERY_S < last_renewal_at:
            await asyncio.sleep(_RENEW_EVERY_S)
            with suppress(QuorumqError):  # The captures show whether the hold has lasted.
                await hold_for(HOLD_S)

    try:
        hold = SettlementHold(frozenset((await hold_for(HOLD_S)).tokens))
        async with TaskGroup("settlement hold") as tasks:
            tasks.start(keep_renewing(), name="renewal")
            yield hold
            tasks.cancel()
    finally:
        with suppress(QuorumqError):  # The hold also lapses by itself.
            await wait_at_most(HOLD_S, hold_for(0))
