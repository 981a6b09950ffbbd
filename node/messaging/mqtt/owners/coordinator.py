"""Decides which connection owns each MQTT client id.

A client id hashes to a partition of an internal topic, its *coordinator*, and this code runs on
that partition's leader. Each connection makes a *claim* to its client id. A node holds all its
claims under one *lease*, whose id is the field `tenure` in the protos.

The claims of one client id form a queue. All but the last are told to end, and the last is granted
when the others are released or their leases have ended. That follows from the rows alone, so a new
leader continues where the old one stopped.

`rows.put` logs a row in the background, and an empty value deletes it. `rows.then` runs a callback
once the earlier changes are committed. The *duties* that follow the end of a connection are to
publish its will and to close its session.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import math
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any

from cluster.api import NotLeader
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import Timers, wait_at_most
from node.base.work.pace import paced
from node.messaging.mqtt.owners.duties import Duties
from node.messaging.mqtt.owners.lease import LEASE_S, RENEW_EVERY_S
from node.messaging.mqtt.owners.rows import LEASES, CoordinatorRows
from node.partition.mqtt_session import may_take
from node.v1 import mqtt_owners_pb2 as pb

logger = logging.getLogger(__name__)


# A claim of up to this size always has room. Larger ones share a budget in each coordinator.
SMALL_CLAIM_BYTES = 2 << 10
LARGE_CLAIMS_BYTES_MAX = 8 << 20
# A new connection waits so long for the will of the old one, which should precede its messages.
WILL_WAIT_S = 3.0
# A successor closes an abandoned session itself, so returning clients are let in first.
SUCCESSOR_WAIT_S = 30.0

# The leader counts a lease as longer than its holder does, because clocks run at different rates.
_LEADER_LEASE_S = LEASE_S + 0.25
_SLEEP_S_MAX = 60.0  # The wall clock may be stepped.
_NOTICES_MAX = 2048
_CLAIMS_PER_TURN = 100
_END_NOTICE = 0  # In place of an epoch, it tells a claim's connection to end.


@dataclass(slots=True, eq=False)
class _Claim:
    """A MqttClaimRow, and the leader's progress with it in this term. After its connection has
    ended, `lease_id` is 0, and the row stays until the will is published or cancelled."""

    key: str  # NAMESPACE/CLIENT_ID
    epoch: int  # higher than that of any earlier claim
    lease_id: int
    serial: int  # the node's number for the claim, within its lease
    clean_start: bool
    will: bytes
    will_delay_ms: int
    owner: str = ""  # the user
    due_at_ms: int = 0  # when a delayed will is published
    told: int | None = None  # the epoch in its latest notice
    blocks_next: bool = False  # whether the next claim waits for this will

    @property
    def large_bytes(self) -> int:
        size = len(self.key) + len(self.will)
        return size if size > SMALL_CLAIM_BYTES else 0


@dataclass(slots=True, eq=False)
class _Lease:
    """A node's lease. Its *notices* grant or end claims, and travel in the answers to renewals."""

    row: pb.MqttTenureRow
    heard_at: float
    claims: dict[int, _Claim] = field(default_factory=dict)  # by serial
    notices: deque[pb.MqttClaimNotice] = field(default_factory=deque)
    acknowledged: int = 0  # the number of notices that the node has confirmed
    has_news: asyncio.Event = field(default_factory=asyncio.Event)


class CoordinatorTerm:
    """Serves one term of the leader. Its coroutines raise NotLeader once that has ended."""

    def __init__(
        self, rows: CoordinatorRows, duties: Duties, clock: Timers, wall_ms: Callable[[], int]
    ) -> None:
        self.rows = rows
        self._duties = duties
        self._wall_ms = wall_ms
        self._now = clock.time
        self._tasks = TaskGroup("duties")
        self._leases: dict[int, _Lease] = {}
        self._claims_by_key: dict[str, list[_Claim]] = {}  # by key, in the order of their epochs
        self._delayed_wills: dict[int, _Claim] = {}  # by epoch
        # (due time, epoch) of delayed wills. Those that `_delayed_wills` lacks are cancelled.
        self._will_heap: list[tuple[int, int]] = []
        self._orphans: list[_Claim] = []  # claims whose lease has ended
        self._large_bytes = 0
        self._has_leases = asyncio.Event()  # The leases are loaded, but maybe not the claims.
        self._is_loaded = asyncio.Event()
        self._has_work = asyncio.Event()  # wakes `run`

    async def run(self) -> None:
        """Loads the rows, and then ends leases and delays until the term is over."""
        try:
            with suppress(NotLeader):
                async with self._tasks:
                    await self._load()
                    while self.rows.is_current:
                        self._has_work.clear()
                        await self._expire()
                        await wait_at_most(self._sleep_s(), self._has_work.wait())
                    self._tasks.cancel()
        finally:
            self.end()

    def end(self) -> None:
        self.rows.end()
        self._has_leases.set()
        self._is_loaded.set()
        self._has_work.set()
        for lease in self._leases.values():
            lease.has_news.set()

    # Requests

    async def renew(self, request: pb.MqttLeaseRequest) -> pb.MqttLeaseResponse:
        """Begins or extends a node's lease, and returns the notices that the node has not
        acknowledged. A response without a lease id means that the lease has ended."""
        # A busy node may need longer for the claims than a lease lasts.
        await self._ready(self._has_leases)
        if not request.tenure:
            return await self._begin_lease(request)
        if (lease := self._leases.get(request.tenure)) is None:
            return pb.MqttLeaseResponse()
        lease.heard_at = self._now()
        # No later leader existed when the node asked, so each counts the lease from a later time.
        await self.rows.local.group.read_index()
        if request.term == self.rows.term:
            while lease.acknowledged < request.position:
                lease.notices.popleft()
                lease.acknowledged += 1
            if not lease.notices:
                lease.has_news.clear()
                await wait_at_most(RENEW_EVERY_S, lease.has_news.wait())
        notices = list(islice(lease.notices, _NOTICES_MAX))
        return pb.MqttLeaseResponse(
            tenure=request.tenure if request.tenure in self._leases else 0,
            term=self.rows.term,
            position=lease.acknowledged + len(notices),
            notices=notices,
        )

    async def change(self, request: pb.MqttClaimChanges) -> pb.MqttClaimsChanged:
        """Adds and releases claims; a change without a key is a release. A repeat of the latest
        request is applied again, because a failover may have kept only a part of it."""
        await self._ready(self._is_loaded)
        response = pb.MqttClaimsChanged()
        lease = self._leases.get(request.tenure)
        if lease is not None and request.sequence >= lease.row.sequence:
            self._end_predecessors(request.tenure, lease.row)
            lease.row.sequence = request.sequence
            self.rows.put(LEASES, request.tenure, lease.row.SerializeToString())
            for change in request.changes:
                claim = lease.claims.get(change.serial)
                if claim is None and self._belongs_to_other_user(change):
                    response.denied.append(change.serial)
                elif claim is None and change.key and not self._add(request.tenure, change):
                    response.refused.append(change.serial)
                elif claim is not None and not change.key:
                    del lease.claims[change.serial]
                    claim.will_delay_ms = change.will_delay_ms
                    if change.is_abandoned:
                        self._abandon(claim)
                    self._disconnect(claim, with_will=change.with_will)
        await self.rows.committed()
        return response

    async def _ready(self, loaded: asyncio.Event) -> None:
        await loaded.wait()
        if not self.rows.is_current:
            raise NotLeader("the term has ended")

    # Leases

    async def _load(self) -> None:
        stored = await self.rows.begin()
        for number, value in sorted(stored.get(LEASES, {}).items()):
            if number:
                self._leases[number] = _Lease(pb.MqttTenureRow.FromString(value), self._now())
        self._has_leases.set()
        async for key in paced(sorted(stored.keys() - {LEASES})):
            for epoch, value in sorted(stored.get(key, {}).items()):
                self._restore(key, epoch, pb.MqttClaimRow.FromString(value))
            self._notify_claims(key)
        self._is_loaded.set()

    def _restore(self, key: str, epoch: int, row: pb.MqttClaimRow) -> None:
        """Loads a row, and resumes any duty that an earlier leader has not finished."""
        if row.abandoned_epoch:
            self._start(self._close_session, key, epoch, row.abandoned_epoch)
            return
        claim = _Claim(
            key, epoch, row.tenure, row.serial, row.clean_start, row.will, row.will_delay_ms
        )
        claim.owner = row.owner
        self._index(claim)
        if row.due_at_ms:
            self._delay_will(claim, row.due_at_ms)
        elif not row.tenure:
            claim.blocks_next = True
            self._start(self._publish_will, claim, True)

    async def _begin_lease(self, request: pb.MqttLeaseRequest) -> pb.MqttLeaseResponse:
        await self._ready(self._is_loaded)
        lease_id = self.rows.next_epoch()
        row = pb.MqttTenureRow(node_id=request.node_id, incarnation=request.incarnation)
        # The node cannot renew it until it is stored, which may take longer than a lease lasts.
        lease = self._leases[lease_id] = _Lease(row, heard_at=math.inf)
        try:
            self.rows.put(LEASES, lease_id, row.SerializeToString())
            await self.rows.committed()
        finally:
            lease.heard_at = self._now()
            self._has_work.set()
        return pb.MqttLeaseResponse(tenure=lease_id, term=self.rows.term)

    def _end_predecessors(self, lease_id: int, row: pb.MqttTenureRow) -> None:
        """Ends a node's earlier leases once it uses a new one. The request that begins a lease
        does not prove that they are given up, because it may have been delayed."""
        process = row.node_id, row.incarnation
        for other_id, lease in list(self._leases.items()):
            is_same_process = (lease.row.node_id, lease.row.incarnation) == process
            if is_same_process and other_id < lease_id:
                self._end_lease(other_id)

    def _end_lease(self, lease_id: int) -> None:
        lease = self._leases.pop(lease_id)
        self.rows.put(LEASES, lease_id, b"")
        if lease.claims:
            text = "node %d has lost %d MQTT clients of partition %d"
            logger.info(text, lease.row.node_id, len(lease.claims), self.rows.local.partition)
        self._orphans += lease.claims.values()
        lease.has_news.set()
        self._has_work.set()

    async def _expire(self) -> None:
        """Ends the overdue leases and their claims, and the delays of wills that are due."""
        for lease_id, lease in list(self._leases.items()):
            if self._now() >= lease.heard_at + _LEADER_LEASE_S:
                self._end_lease(lease_id)
        orphans, self._orphans = self._orphans, []
        # A claim behind another one was never granted, so it has no will. It must go first.
        orphans.sort(key=lambda claim: -claim.epoch)
        async for claim in paced(orphans):
            is_first = self._connected_claims(claim.key)[0] is claim
            if is_first:
                self._abandon(claim)
            self._disconnect(claim, with_will=is_first)
        self._end_will_delays()

    def _end_will_delays(self) -> None:
        for _at in range(_CLAIMS_PER_TURN):
            if not self._will_heap or self._will_heap[0][0] > self._wall_ms():
                break
            _, epoch = heapq.heappop(self._will_heap)
            if (delayed := self._delayed_wills.get(epoch)) is not None:
                self._make_will_due(delayed)

    def _sleep_s(self) -> float | None:
        now = self._now()
        waits = [min(one.heard_at, now) + _LEADER_LEASE_S - now for one in self._leases.values()]
        if self._will_heap:
            waits.append(min(_SLEEP_S_MAX, (self._will_heap[0][0] - self._wall_ms()) / 1000))
        return max(0.001, min(waits)) if waits else None

    # Claims

    def _connected_claims(self, key: str) -> list[_Claim]:
        return [claim for claim in self._claims_by_key.get(key, ()) if claim.lease_id]

    def _belongs_to_other_user(self, change: pb.MqttClaimChange) -> bool:
        others = self._claims_by_key.get(change.key, ())
        return not all(may_take(change.owner, claim.owner) for claim in others)

    def _add(self, lease_id: int, change: pb.MqttClaimChange) -> bool:
        """Adds a claim. Returns False if the budget for large claims has no room for it."""
        key = change.key
        epoch = self.rows.next_epoch()
        delay_ms = change.will_delay_ms
        claim = _Claim(
            key, epoch, lease_id, change.serial, change.clean_start, change.will, delay_ms
        )
        claim.owner = change.owner
        if size := claim.large_bytes:
            # A client that reconnects to a full coordinator must be able to replace its own will.
            replaced = sum(old.large_bytes for old in self._claims_by_key.get(key, ())[:1])
            if self._large_bytes + size - replaced > LARGE_CLAIMS_BYTES_MAX:
                return False
        self._index(claim)
        self._save(claim)
        self._notify_claims(key)
        return True

    def _index(self, claim: _Claim) -> None:
        self._claims_by_key.setdefault(claim.key, []).append(claim)
        self._large_bytes += claim.large_bytes
        if (lease := self._leases.get(claim.lease_id)) is not None:
            lease.claims[claim.serial] = claim
        elif claim.lease_id:
            self._orphans.append(claim)

    def _save(self, claim: _Claim) -> None:
        row = pb.MqttClaimRow(
            tenure=claim.lease_id,
            serial=claim.serial,
            clean_start=claim.clean_start,
            will=claim.will,
            will_delay_ms=claim.will_delay_ms,
            due_at_ms=claim.due_at_ms,
            owner=claim.owner,
        )
        self.rows.put(claim.key, claim.epoch, row.SerializeToString())

    def _delete(self, claim: _Claim) -> None:
        self._claims_by_key[claim.key].remove(claim)
        if not self._claims_by_key[claim.key]:
            del self._claims_by_key[claim.key]
        self._delayed_wills.pop(claim.epoch, None)
        self._large_bytes -= claim.large_bytes
        self.rows.put(claim.key, claim.epoch, b"")

    def _disconnect(self, claim: _Claim, *, with_will: bool) -> None:
        claim.lease_id = 0
        if not (with_will and claim.will):
            self._delete(claim)
        elif claim.will_delay_ms:
            self._delay_will(claim, self._wall_ms() + claim.will_delay_ms)
            self._save(claim)
        else:
            self._make_will_due(claim)
        self._notify_claims(claim.key)

    def _notify_claims(self, key: str) -> None:
        """Sends the notices that the rows of a client id call for."""
        claims = self._connected_claims(key)
        for claim in claims[:-1]:
            self._notify(claim, _END_NOTICE)
        if len(claims) != 1:
            return
        last = claims[0]
        for claim in list(self._claims_by_key[key]):
            # The end of a session makes its will due, and its resumption cancels the will.
            if claim.due_at_ms and (last.clean_start or claim.due_at_ms <= self._wall_ms()):
                self._make_will_due(claim)
            elif claim.due_at_ms:
                self._delete(claim)
        if not any(claim.blocks_next for claim in self._claims_by_key[key]):
            self._notify(last, last.epoch)

    def _notify(self, claim: _Claim, epoch: int) -> None:
        """Grants the claim with this epoch, or ends it with `_END_NOTICE`."""

        def send(lease: _Lease) -> None:
            lease.notices.append(pb.MqttClaimNotice(serial=claim.serial, epoch=epoch))
            lease.has_news.set()

        # A claim that was told to end is not granted, even if its successor has given up.
        if claim.told not in (_END_NOTICE, epoch) and claim.lease_id in self._leases:
            claim.told = epoch
            self.rows.then(partial(send, self._leases[claim.lease_id]))

    # Duties

    def _start[*A](self, duty: Callable[[*A], Coroutine[Any, Any, None]], *args: *A) -> None:
        with suppress(TaskGroupClosing):
            self._tasks.start(duty(*args), name="duty")

    def _abandon(self, claim: _Claim) -> None:
        """Arranges to close the session of a lost connection. This has a row of its own, so that it
        delays neither the will nor the next claim."""
        number = self.rows.next_epoch()
        row = pb.MqttClaimRow(abandoned_epoch=claim.epoch)
        self.rows.put(claim.key, number, row.SerializeToString())
        self.rows.then(partial(self._start, self._close_session, claim.key, number, claim.epoch))

    async def _close_session(self, key: str, number: int, epoch: int) -> None:
        if self._connected_claims(key):
            await asyncio.sleep(SUCCESSOR_WAIT_S)
        await self._duties.close_session(key, epoch)
        self.rows.put(key, number, b"")

    def _delay_will(self, claim: _Claim, due_at_ms: int) -> None:
        claim.due_at_ms = due_at_ms
        self._delayed_wills[claim.epoch] = claim
        if len(self._will_heap) > 2 * len(self._delayed_wills):
            # Most items of the heap are cancelled, so it is rebuilt.
            self._will_heap = sorted(
                (one.due_at_ms, epoch) for epoch, one in self._delayed_wills.items()
            )
        else:
            heapq.heappush(self._will_heap, (due_at_ms, claim.epoch))
        self._has_work.set()

    def _make_will_due(self, claim: _Claim) -> None:
        """Logs that the will is due and then publishes it, so that no later leader cancels it."""
        self._delayed_wills.pop(claim.epoch, None)
        claim.due_at_ms = 0
        claim.blocks_next = True
        self._save(claim)
        self.rows.then(partial(self._start, self._publish_will, claim, False))

    async def _publish_will(self, claim: _Claim, is_repeat: bool) -> None:
        def unblock() -> None:
            claim.blocks_next = False
            self._notify_claims(claim.key)

        timer = asyncio.get_running_loop().call_later(WILL_WAIT_S, unblock)
        try:
            await self._duties.publish_will(
                claim.key, claim.will, claim.epoch, claim.owner, is_repeat=is_repeat
            )
        finally:
            timer.cancel()
        self._delete(claim)
        self._notify_claims(claim.key)
