"""Decides which connection owns each MQTT client id.

A client id hashes to a partition of an internal topic, its *coordinator*, and this code runs on
that partition's leader. Each connection makes a *claim* to its client id. A node holds all its
claims under one *lease*, whose id is the field `tenure` in the protos.

The claims of one client id form a queue. All but the last are told to end, and the last is granted
when the others are released or their leases have ended. That follows from the rows alone, so a new
leader continues where the old one stopped.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, TypeVarTuple

from cluster.api import NotLeader
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import wait_at_most
from node.base.work.runners import PacedItems
from node.messaging.mqtt.owners.duties import Duties
from node.messaging.mqtt.owners.lease import LEASE_S, RENEW_EVERY_S
from node.messaging.mqtt.owners.rows import LEASES, CoordinatorRows
from node.partition.mqtt_session import may_take
from node.v1 import mqtt_owners_pb2 as pb

logger = logging.getLogger(__name__)

A = TypeVarTuple("A")

# A claim of up to this size always has room. Larger ones share a budget in each coordinator.
SMALL_CLAIM_BYTES = 2 << 10
LARGE_CLAIMS_BYTES_MAX = 8 << 20
# A new connection waits so long for the will of the old one, which should precede its messages.
WILL_WAIT_S = 3.0
# A successor closes an abandoned session itself, so returning clients are let in first.
SUCCESSOR_WAIT_S = 30.0

# The leader counts a lease as longer than its holder does, because clocks run at different rates.
_OUTSTANDING_S = LEASE_S + 0.25
_SLEEP_S_MAX = 60.0  # The wall clock may be stepped.
_NOTICES_MAX = 2048
_CLAIMS_PER_TURN = 100


@dataclass(slots=True, eq=False)
class _Claim:
    """Has the fields of a MqttClaimRow, and what the leader has done about it in this term. After
    its connection has ended, `lease_id` is 0, and the row stays until the will is published or
    cancelled."""

    key: str
    epoch: int
    lease_id: int
    serial: int
    clean_start: bool
    will: bytes
    will_delay_ms: int
    owner: str = ""
    due_at_ms: int = 0
    told: int | None = None  # the epoch in its latest notice
    blocks: bool = False  # whether the next claim waits for this will

    @property
    def large_bytes(self) -> int:
        size = len(self.key) + len(self.will)
        return size if size > SMALL_CLAIM_BYTES else 0


@dataclass(slots=True, eq=False)
class _Lease:
    row: pb.MqttTenureRow
    heard_at: float
    claims: dict[int, _Claim] = field(default_factory=dict)  # by serial
    notices: deque[pb.MqttClaimNotice] = field(default_factory=deque)
    acknowledged: int = 0  # the number of notices before those
    has_news: asyncio.Event = field(default_factory=asyncio.Event)


class CoordinatorTerm:
    """Serves one term of the leader. Its coroutines raise NotLeader once that has ended."""

    def __init__(self, rows: CoordinatorRows, duties: Duties, wall_ms: Callable[[], int]) -> None:
        self.rows = rows
        self._duties = duties
        self._wall_ms = wall_ms
        self._now = asyncio.get_running_loop().time
        self._tasks = TaskGroup("duties")
        self._leases: dict[int, _Lease] = {}
        self._entries: dict[str, list[_Claim]] = {}  # by key, in the order of their epochs
        self._delayed: dict[int, _Claim] = {}  # by epoch
        self._due: list[tuple[int, int]] = []  # a heap of times and epochs, some of them cancelled
        self._orphans: list[_Claim] = []  # claims whose lease has ended
        self._large_bytes = 0
        self._has_leases = asyncio.Event()
        self._is_loaded = asyncio.Event()
        self._has_work = asyncio.Event()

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
                entry = lease.claims.get(change.serial)
                if entry is None and self._is_foreign(change):
                    response.denied.append(change.serial)
                elif entry is None and change.key and not self._add(request.tenure, change):
                    response.refused.append(change.serial)
                elif entry is not None and not change.key:
                    del lease.claims[change.serial]
                    entry.will_delay_ms = change.will_delay_ms
                    if change.is_abandoned:
                        self._abandon(entry)
                    self._disconnect(entry, with_will=change.with_will)
        await self.rows.committed()
        return response

    async def owners(self, request: pb.MqttOwnersRequest) -> pb.MqttOwners:
        await self._ready(self._is_loaded)
        await self.rows.local.group.read_index()
        response = pb.MqttOwners()
        async for key in PacedItems(request.keys, _CLAIMS_PER_TURN):
            for entry in self._entries.get(key, ()):
                if (lease := self._leases.get(entry.lease_id)) is not None:
                    response.node_ids[key] = lease.row.node_id
                    break
        return response

    async def _ready(self, loaded: asyncio.Event) -> None:
        await loaded.wait()
        if not self.rows.is_current:
            raise NotLeader("the term has ended")

    # Tenures

    async def _load(self) -> None:
        stored = await self.rows.begin()
        for number, value in sorted(stored.get(LEASES, {}).items()):
            if number:
                self._leases[number] = _Lease(pb.MqttTenureRow.FromString(value), self._now())
        self._has_leases.set()
        async for key in PacedItems(sorted(stored.keys() - {LEASES}), _CLAIMS_PER_TURN):
            for epoch, value in sorted(stored.get(key, {}).items()):
                self._restore(key, epoch, pb.MqttClaimRow.FromString(value))
            self._notify_claims(key)
        self._is_loaded.set()

    def _restore(self, key: str, epoch: int, row: pb.MqttClaimRow) -> None:
        if row.abandoned_epoch:
            self._start(self._close_session, key, epoch, row.abandoned_epoch)
            return
        entry = _Claim(
            key, epoch, row.tenure, row.serial, row.clean_start, row.will, row.will_delay_ms
        )
        entry.owner = row.owner
        self._index(entry)
        if row.due_at_ms:
            self._delay(entry, row.due_at_ms)
        elif not row.tenure:
            entry.blocks = True
            self._start(self._publish_will, entry, True)

    async def _begin_lease(self, request: pb.MqttLeaseRequest) -> pb.MqttLeaseResponse:
        await self._ready(self._is_loaded)
        number = self.rows.next_epoch()
        row = pb.MqttTenureRow(node_id=request.node_id, incarnation=request.incarnation)
        self._leases[number] = _Lease(row, self._now())
        self._has_work.set()
        self.rows.put(LEASES, number, row.SerializeToString())
        await self.rows.committed()
        return pb.MqttLeaseResponse(tenure=number, term=self.rows.term)

    def _end_predecessors(self, number: int, row: pb.MqttTenureRow) -> None:
        """A node that uses a lease has given up its earlier ones, or has been restarted. The
        request that begins one does not prove that, because it may have been delayed."""
        for other, lease in list(self._leases.items()):
            is_same = (lease.row.node_id, lease.row.incarnation) == (row.node_id, row.incarnation)
            if is_same and other < number:
                self._end_lease(other)

    def _end_lease(self, number: int) -> None:
        lease = self._leases.pop(number)
        self.rows.put(LEASES, number, b"")
        if lease.claims:
            text = "node %d has lost %d MQTT clients of partition %d"
            logger.info(text, lease.row.node_id, len(lease.claims), self.rows.local.partition)
        self._orphans += lease.claims.values()
        lease.has_news.set()
        self._has_work.set()

    async def _expire(self) -> None:
        for number, lease in list(self._leases.items()):
            if self._now() >= lease.heard_at + _OUTSTANDING_S:
                self._end_lease(number)
        orphans, self._orphans = self._orphans, []
        # A claim behind another one was never granted, so it has no will. It must go first.
        orphans.sort(key=lambda entry: -entry.epoch)
        async for entry in PacedItems(orphans, _CLAIMS_PER_TURN):
            if is_first := self._claims(entry.key)[0] is entry:
                self._abandon(entry)
            self._disconnect(entry, with_will=is_first)
        for _at in range(_CLAIMS_PER_TURN):
            if not self._due or self._due[0][0] > self._wall_ms():
                break
            if (delayed := self._delayed.get(heapq.heappop(self._due)[1])) is not None:
                self._make_will_due(delayed)

    def _sleep_s(self) -> float | None:
        now = self._now()
        waits = [lease.heard_at + _OUTSTANDING_S - now for lease in self._leases.values()]
        if self._due:
            waits.append(min(_SLEEP_S_MAX, (self._due[0][0] - self._wall_ms()) / 1000))
        return max(0.001, min(waits)) if waits else None

    # Claims

    def _claims(self, key: str) -> list[_Claim]:
        return [entry for entry in self._entries.get(key, ()) if entry.lease_id]

    def _is_foreign(self, change: pb.MqttClaimChange) -> bool:
        others = self._entries.get(change.key, ())
        return not all(may_take(change.owner, entry.owner) for entry in others)

    def _add(self, lease_id: int, change: pb.MqttClaimChange) -> bool:
        key = change.key
        epoch = self.rows.next_epoch()
        delay_ms = change.will_delay_ms
        entry = _Claim(
            key, epoch, lease_id, change.serial, change.clean_start, change.will, delay_ms
        )
        entry.owner = change.owner
        if size := entry.large_bytes:
            # A client that reconnects to a full coordinator must be able to replace its own will.
            replaced = sum(old.large_bytes for old in self._entries.get(key, ())[:1])
            if self._large_bytes + size - replaced > LARGE_CLAIMS_BYTES_MAX:
                return False
        self._index(entry)
        self._save(entry)
        self._notify_claims(key)
        return True

    def _index(self, entry: _Claim) -> None:
        self._entries.setdefault(entry.key, []).append(entry)
        self._large_bytes += entry.large_bytes
        if (lease := self._leases.get(entry.lease_id)) is not None:
            lease.claims[entry.serial] = entry
        elif entry.lease_id:
            self._orphans.append(entry)

    def _save(self, entry: _Claim) -> None:
        row = pb.MqttClaimRow(
            tenure=entry.lease_id,
            serial=entry.serial,
            clean_start=entry.clean_start,
            will=entry.will,
            will_delay_ms=entry.will_delay_ms,
            due_at_ms=entry.due_at_ms,
            owner=entry.owner,
        )
        self.rows.put(entry.key, entry.epoch, row.SerializeToString())

    def _delete(self, entry: _Claim) -> None:
        self._entries[entry.key].remove(entry)
        if not self._entries[entry.key]:
            del self._entries[entry.key]
        self._delayed.pop(entry.epoch, None)
        self._large_bytes -= entry.large_bytes
        self.rows.put(entry.key, entry.epoch, b"")

    def _disconnect(self, entry: _Claim, *, with_will: bool) -> None:
        entry.lease_id = 0
        if not (with_will and entry.will):
            self._delete(entry)
        elif entry.will_delay_ms:
            self._delay(entry, self._wall_ms() + entry.will_delay_ms)
            self._save(entry)
        else:
            self._make_will_due(entry)
        self._notify_claims(entry.key)

    def _notify_claims(self, key: str) -> None:
        """Sends the notices that the rows of a client id call for."""
        claims = self._claims(key)
        for entry in claims[:-1]:
            self._notify(entry, 0)
        if len(claims) != 1:
            return
        last = claims[0]
        for entry in list(self._entries[key]):
            # The end of a session makes its will due, and its resumption cancels the will.
            if entry.due_at_ms and (last.clean_start or entry.due_at_ms <= self._wall_ms()):
                self._make_will_due(entry)
            elif entry.due_at_ms:
                self._delete(entry)
        if not any(entry.blocks for entry in self._entries[key]):
            self._notify(last, last.epoch)

    def _notify(self, entry: _Claim, epoch: int) -> None:
        """Grants the claim with this epoch, or tells its connection to end if the epoch is 0."""

        def send(lease: _Lease) -> None:
            lease.notices.append(pb.MqttClaimNotice(serial=entry.serial, epoch=epoch))
            lease.has_news.set()

        # A claim that was told to end is not granted, even if its successor has given up.
        if entry.told not in (0, epoch) and entry.lease_id in self._leases:
            entry.told = epoch
            self.rows.then(partial(send, self._leases[entry.lease_id]))

    # Duties

    def _start(self, duty: Callable[[*A], Coroutine[Any, Any, None]], *args: *A) -> None:
        with suppress(TaskGroupClosing):
            self._tasks.start(duty(*args), name="duty")

    def _abandon(self, entry: _Claim) -> None:
        """Arranges to close the session of a lost connection. This has a row of its own, so that it
        delays neither the will nor the next claim."""
        number = self.rows.next_epoch()
        row = pb.MqttClaimRow(abandoned_epoch=entry.epoch)
        self.rows.put(entry.key, number, row.SerializeToString())
        self.rows.then(partial(self._start, self._close_session, entry.key, number, entry.epoch))

    async def _close_session(self, key: str, number: int, epoch: int) -> None:
        if self._claims(key):
            await asyncio.sleep(SUCCESSOR_WAIT_S)
        await self._duties.close_session(key, epoch)
        self.rows.put(key, number, b"")

    def _delay(self, entry: _Claim, due_at_ms: int) -> None:
        entry.due_at_ms = due_at_ms
        self._delayed[entry.epoch] = entry
        if len(self._due) > 2 * len(self._delayed):
            self._due = sorted((one.due_at_ms, epoch) for epoch, one in self._delayed.items())
        else:
            heapq.heappush(self._due, (due_at_ms, entry.epoch))
        self._has_work.set()

    def _make_will_due(self, entry: _Claim) -> None:
        """The decision is logged first, so that no later leader can cancel a published will."""
        self._delayed.pop(entry.epoch, None)
        entry.due_at_ms = 0
        entry.blocks = True
        self._save(entry)
        self.rows.then(partial(self._start, self._publish_will, entry, False))

    async def _publish_will(self, entry: _Claim, is_repeat: bool) -> None:
        def unblock() -> None:
            entry.blocks = False
            self._notify_claims(entry.key)

        timer = asyncio.get_running_loop().call_later(WILL_WAIT_S, unblock)
        try:
            await self._duties.publish_will(
                entry.key, entry.will, entry.epoch, entry.owner, is_repeat=is_repeat
            )
        finally:
            timer.cancel()
        self._delete(entry)
        self._notify_claims(entry.key)
