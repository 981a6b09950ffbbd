"""Makes the quotas of principals and the limits on failed logins hold across a node's workers.

Each worker keeps its own token buckets and tells the others what it has taken, so all copies follow
the node's total. What passes while a report is on its way becomes debt, which later requests repay.

An excess connection could stay open for good, so connections are not reported afterwards: a worker
claims a slot first. It counts the claim as its own before it asks the others what they hold. Of two
simultaneous claims at least one therefore sees the other, and the quota is never exceeded.
A slot is the permission for one connection. It is *spare* while a worker holds it without using it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import NoReturn
from weakref import WeakValueDictionary

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, PeerMethod, peer_method
from node.api.auth.failed_logins import FailedLogins
from node.api.auth.quotas import PrincipalQuotas, Traffic
from node.base.rpc.fan_out import ask_each
from node.v1 import security_pb2 as pb

REPORT_EVERY_S = 0.05
_TIMEOUT_S = 0.5
_REFUSAL_HOLDS_S = 0.1  # Callers that retry in a loop must not flood the other workers.
_FAILURES_PER_REPORT = 1_000
_USAGE = peer_method("quota.worker_usage", pb.WorkerUsage, Empty)
_SLOTS = peer_method("quota.connection_slots", pb.ConnectionSlotsRequest, pb.ConnectionSlots)


class SharedLimits:
    """Connects this worker's limits with those of the others. A node with one worker shares
    nothing. A worker that does not answer is taken to have crashed, and to hold nothing."""

    def __init__(
        self, cluster: Cluster, quotas: PrincipalQuotas, failed_logins: Sequence[FailedLogins]
    ) -> None:
        self._cluster = cluster
        self._quotas = quotas
        self._failed_logins = failed_logins
        self._siblings: list[int] = []  # the member ids of this node's other workers
        # The next report: bytes by principal and direction, and failed logins.
        self._charges = Counter[tuple[str, Traffic]]()
        self._failures: list[pb.WorkerUsage.Failure] = []
        self._has_news = asyncio.Event()
        # These three are by principal, which has at most one claim in progress on this worker.
        self._claim_locks = WeakValueDictionary[str, asyncio.Lock]()
        self._claiming: set[str] = set()
        self._refused_until: dict[str, float] = {}  # the loop time before which claims fail at once
        cluster.calls.serve(_USAGE, self._take_usage)
        cluster.calls.serve(_SLOTS, self._count_slots)

    async def follow_workers(self) -> NoReturn:
        """Turns sharing on while the catalog lists other workers of this node."""
        catalog = self._cluster.catalog
        own_id = self._cluster.node_id
        while True:
            workers = catalog.workers_of(catalog.machine_of(own_id))
            self._siblings = [one.node_id for one in workers if one.node_id != own_id]
            is_shared = bool(self._siblings)
            self._quotas.on_charge = self._note_charge if is_shared else None
            self._quotas.claim_slot = self._claim_slot if is_shared else None
            for kind, logins in enumerate(self._failed_logins):
                logins.on_failure = partial(self._note_failure, kind) if is_shared else None
            await self._cluster.controller.shows(catalog.version + 1)

    async def _ask_siblings[Q, R](self, method: PeerMethod[Q, R], request: Q) -> list[R]:
        """Returns the answers of the other workers that answer in time."""
        calls = self._cluster.calls
        alive = list(filter(self._cluster.is_alive, self._siblings))
        answers = await ask_each(alive, lambda one: calls.try_ask(one, method, request, _TIMEOUT_S))
        return [answer for answer in answers if answer is not None]

    # --- rates -----------------------------------------------------------------------------------

    async def report(self) -> NoReturn:
        """Sends each report once, since a repeated one would be charged twice."""
        while True:
            await self._has_news.wait()
            self._has_news.clear()
            usage = pb.WorkerUsage(failures=self._failures)
            for (principal, traffic), size in self._charges.items():
                usage.charges.add(principal=principal, traffic=traffic, bytes=size)
            self._charges.clear()
            self._failures.clear()
            await self._ask_siblings(_USAGE, usage)
            await asyncio.sleep(REPORT_EVERY_S)

    def _note_charge(self, principal: str, traffic: Traffic, size: int) -> None:
        self._charges[principal, traffic] += size
        self._has_news.set()

    def _note_failure(self, kind: int, host: str, user: str) -> None:
        """`kind` is the index in `_failed_logins`, which has the same order on all workers."""
        if len(self._failures) < _FAILURES_PER_REPORT:
            name = user.encode(errors="replace")
            self._failures.append(pb.WorkerUsage.Failure(kind=kind, host=host, user=name))
            self._has_news.set()

    async def _take_usage(self, usage: pb.WorkerUsage) -> Empty:
        for charge in usage.charges:
            self._quotas.charge_reported(charge.principal, Traffic(charge.traffic), charge.bytes)
        for failure in usage.failures:
            self._failed_logins[failure.kind].count(failure.host, failure.user.decode())
        return Empty()

    # --- connections -----------------------------------------------------------------------------

    async def _claim_slot(self, principal: str, limit: int) -> None:
        """Gives this worker a spare slot for the principal, unless the node has none left."""
        loop = asyncio.get_running_loop()
        async with self._claim_locks.setdefault(principal, asyncio.Lock()):
            has_spare = self._quotas.spare_slots[principal] > 0
            if has_spare or loop.time() < self._refused_until.get(principal, 0.0):
                return
            self._refused_until.pop(principal, None)
            self._claiming.add(principal)
            try:
                # Spare slots save round trips, so others give them up only if that is necessary.
                for frees_spare in (False, True):
                    request = pb.ConnectionSlotsRequest(
                        principal=principal, frees_spare=frees_spare
                    )
                    held = [slots.held for slots in await self._ask_siblings(_SLOTS, request)]
                    if sum(held) + self._held(principal) <= limit:
                        self._quotas.spare_slots[principal] += 1
                        return
                self._refused_until[principal] = loop.time() + _REFUSAL_HOLDS_S
            finally:
                self._claiming.discard(principal)

    def _held(self, principal: str) -> int:
        used = self._quotas.connection_count(principal)
        spare = self._quotas.spare_slots[principal]
        claimed = 1 if principal in self._claiming else 0
        return used + spare + claimed

    async def _count_slots(self, request: pb.ConnectionSlotsRequest) -> pb.ConnectionSlots:
        if request.frees_spare:
            self._quotas.spare_slots.pop(request.principal, None)
        return pb.ConnectionSlots(held=self._held(request.principal))
