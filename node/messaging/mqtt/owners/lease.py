"""Holds this node's claims to the client ids of one coordinator partition, under one lease.

A *claim* is one connection's exclusive right to an MQTT client id, which coordinator.py grants. The
protos call the lease's id `tenure`. The answers to renewals carry *notices*, each of which grants a
claim or says that a later claim has won.

A node that cannot renew the lease in time closes those connections by itself. The coordinator waits
a little longer before it gives their client ids to others.

Neither counts the time for which its process was paused, so a pause of all nodes ends no lease. A
paused node cannot know whether the others went on. Its lease is then *in doubt*, and its
connections stand still until the coordinator has renewed or denied it.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.coalescer import Coalescer, batch_length
from node.base.background.timing import QUICK_RETRY_S, Cancellable, retry
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.store.metadata.partition_router import PartitionOperation, PartitionRouter
from node.v1 import mqtt_owners_pb2 as pb

logger = logging.getLogger(__name__)

# All nodes must agree on this. It outlasts a renewal that gets no answer and an election.
LEASE_S = 6.0
RENEW_EVERY_S = 1.0  # The leader holds a renewal for so long, unless it has notices.
HANDOVER_S = 2.0  # A connection that was taken over has so long to finish its work.
IDLE_S = 30.0  # A lease without claims is then left to end.

_RENEWAL_TIMEOUT_S = RENEW_EVERY_S + 1.0
_CHANGE_TIMEOUT_S = 3.0
_CHANGES_MAX = 256
_CHANGE_BYTES_MAX = 512 << 10


class Loss(enum.Enum):
    TAKEN_OVER = "another connection has the client id"
    CUT_OFF = "this node has lost contact with the cluster"


class _State(enum.Enum):
    """A claim passes through these in order, and may skip some."""

    UNSENT = enum.auto()
    WAITING = enum.auto()  # for the coordinator's grant
    HELD = enum.auto()
    LOST = enum.auto()  # The coordinator still has the claim.
    RELEASED = enum.auto()


class LeaseEnded(Exception):
    """A claim was not granted, and may be made again under a new lease."""


@dataclass(frozen=True, slots=True)
class CoordinatorOperations:
    renew: PartitionOperation[pb.MqttLeaseRequest, pb.MqttLeaseResponse]
    change: PartitionOperation[pb.MqttClaimChanges, pb.MqttClaimsChanged]


@dataclass(slots=True, eq=False, repr=False)
class Claim:
    """One connection's right to a client id. Each later claim has a higher `epoch`."""

    lease: NodeLease
    serial: int  # identifies the claim within its lease
    on_lost: Callable[[Loss], None]
    will_delay_ms: int
    epoch: int = 0
    has_will: bool = True  # Once this is cleared, no release publishes the will.
    loss: Loss = Loss.CUT_OFF  # This is the reason once it is not held.
    is_local: bool = False  # The coordinator never learns of it; see `NodeLease.hold`.
    _state: _State = _State.UNSENT

    @property
    def is_held(self) -> bool:
        """Whether the connection may use the client id. It may not while the lease is in doubt."""
        return self._state is _State.HELD and self.lease.is_valid

    def release(
        self, *, with_will: bool, will_delay_ms: int | None = None, is_abandoned: bool = False
    ) -> None:
        """Gives up the client id in the background. Only the first call has an effect. With
        `is_abandoned`, the coordinator closes the session, because the connection could not."""
        state, self._state = self._state, _State.RELEASED
        if state is not _State.RELEASED:
            delay_ms = self.will_delay_ms if will_delay_ms is None else will_delay_ms
            change = pb.MqttClaimChange(
                serial=self.serial,
                with_will=with_will and self.has_will,
                will_delay_ms=delay_ms,
                is_abandoned=is_abandoned,
            )
            self.lease.forget(change, was_sent=not (self.is_local or state is _State.UNSENT))

    def _lose(self, loss: Loss) -> None:
        self._state = _State.LOST
        self.loss = loss
        self.on_lost(loss)


class NodeLease:
    """Renews the lease, and sends claims and releases. Once it `has_ended`, further claims need a
    new one."""

    def __init__(
        self,
        router: PartitionRouter,
        operations: CoordinatorOperations,
        group_id: int,
        incarnation: str,
        tasks: TaskGroup,
    ) -> None:
        self.has_ended = False
        self._router = router
        self._operations = operations
        self._group_id = group_id
        self._loop = asyncio.get_running_loop()
        self._renewal = pb.MqttLeaseRequest(node_id=router.node_id, incarnation=incarnation)
        self._valid_until = -math.inf
        self._used_at = self._loop.time()
        self._expiry_timer: Cancellable | None = None
        self._deferred: dict[Callable[[], None], None] = {}  # to call when the doubt is over
        self._has_begun = asyncio.Event()  # set by the first renewal, or by `end`
        self._serial = 0  # of the latest claim
        self._sequence = 0  # of the latest request with changes
        self._claims: dict[int, Claim] = {}  # by serial
        self._grants: dict[int, asyncio.Future[Exception | None]] = {}  # by serial
        # The unsent claims and releases. They form a single queue, whose key is None.
        self._changes = Coalescer[None, pb.MqttClaimChange](tasks, "send claims", self._send)
        tasks.start(self._keep_renewing(), name="mqtt lease")

    @property
    def is_valid(self) -> bool:
        return self._loop.time() < self._valid_until

    @property
    def has_changes(self) -> bool:
        return bool(self._changes)

    def defers(self, resume: Callable[[], None]) -> bool:
        """Returns whether the lease is in doubt. If so, its renewal calls `resume`."""
        is_in_doubt = self._loop.time() >= self._valid_until and not self.has_ended
        if is_in_doubt:
            self._deferred[resume] = None
        return is_in_doubt

    async def claim(self, change: pb.MqttClaimChange, on_lost: Callable[[Loss], None]) -> Claim:
        """Waits for the grant. Raises LeaseEnded or RequestRefused."""
        self._serial += 1
        serial = self._serial
        change.serial = serial
        claim = Claim(self, serial, on_lost, change.will_delay_ms)
        self._claims[serial] = claim
        grant = self._grants[serial] = self._loop.create_future()
        try:
            await self._has_begun.wait()  # Nothing piles up while the coordinator is out of reach.
            if self.has_ended:
                raise LeaseEnded
            self._changes[None].append(change)
            if (error := await grant) is not None:
                raise error
            if claim._state is _State.LOST:
                raise _superseded()
            if self.has_ended:
                raise LeaseEnded
            claim._state = _State.HELD
        except LeaseEnded:
            # The coordinator may publish this claim's will, and a second claim would repeat it.
            if change.will and claim._state is not _State.UNSENT:
                raise RequestRefused("NO_LEADER", Loss.CUT_OFF.value) from None
            raise
        finally:
            del self._grants[serial]
            if claim._state is not _State.HELD:
                claim.release(with_will=False)
        return claim

    async def hold(self, on_lost: Callable[[Loss], None]) -> Claim:
        """Returns a claim that only ends with the lease, and writes nothing. Raises LeaseEnded."""
        await self._has_begun.wait()
        if self.has_ended:
            raise LeaseEnded
        self._serial += 1
        claim = Claim(self, self._serial, on_lost, 0, is_local=True, _state=_State.HELD)
        self._claims[claim.serial] = claim
        return claim

    def forget(self, release: pb.MqttClaimChange, *, was_sent: bool) -> None:
        """Drops a released claim, and tells the coordinator if it may know the claim."""
        del self._claims[release.serial]
        self._used_at = self._loop.time()
        if was_sent and not self.has_ended:
            with suppress(TaskGroupClosing):
                self._changes[None].append(release)

    def end(self) -> None:
        """Closes the connections. The coordinator publishes their wills when it notices."""
        if self.has_ended:
            return
        self.has_ended = True
        self._valid_until = -math.inf
        self._has_begun.set()
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._resume_deferred()
        for serial in self._grants:
            self._answer(serial, LeaseEnded())
        for claim in list(self._claims.values()):
            if claim._state is _State.HELD:
                claim._lose(Loss.CUT_OFF)

    def _resume_deferred(self) -> None:
        deferred, self._deferred = self._deferred, {}
        for resume in deferred:
            resume()

    def _cut_off(self) -> None:
        if self._claims and not self.has_ended:
            text = "closing %d MQTT connections, because their lease from group %d has ended"
            logger.warning(text, len(self._claims), self._group_id)
        self.end()

    def _is_needed(self) -> bool:
        return bool(self._claims or self._changes) or self._loop.time() < self._used_at + IDLE_S

    async def _keep_renewing(self) -> None:
        try:
            while not self.has_ended and self._is_needed():
                try:
                    await self._renew()
                except RequestRefused:
                    # Without a term, the leader answers at once, which a slow cluster may need.
                    self._renewal.term = 0
                    if self._router.is_deleted(self._group_id):
                        self._cut_off()
                    await asyncio.sleep(QUICK_RETRY_S)
        finally:
            self.end()

    async def _renew(self) -> None:
        running_clock = self._router.running_clock
        asked_at = self._loop.time()
        ends_at = running_clock.time() + LEASE_S
        request = self._renewal
        if self._valid_until < asked_at + _RENEWAL_TIMEOUT_S:
            request.term = 0  # The leader must not hold the answer.
        # Only the beginning of a lease is written.
        new_deadline = Deadline if request.tenure else self._router.write_deadline
        response = await self._router.ask(
            self._group_id, self._operations.renew, request, new_deadline(_RENEWAL_TIMEOUT_S)
        )
        if self.has_ended or not response.tenure:
            self._cut_off()
            return
        request.tenure = response.tenure  # On slow disks, a new beginning would be as late.
        if self._loop.time() >= asked_at + LEASE_S:
            return  # The answer may date from before a pause, and proves nothing.
        request.term = response.term
        request.position = response.position
        self._valid_until = asked_at + LEASE_S
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_timer = running_clock.call_later(ends_at - running_clock.time(), self._cut_off)
        self._has_begun.set()
        self._resume_deferred()
        for notice in response.notices:
            if (claim := self._claims.get(notice.serial)) is not None:
                self._apply_notice(claim, notice.epoch)

    def _apply_notice(self, claim: Claim, epoch: int) -> None:
        """Grants the claim with this epoch. An epoch of 0 means that a later claim has won."""
        if claim._state is _State.WAITING:
            if epoch:
                claim.epoch = epoch
            else:
                claim._state = _State.LOST
            self._answer(claim.serial, None)
        elif claim._state is _State.HELD and not epoch:
            self._loop.call_later(
                HANDOVER_S, partial(claim.release, with_will=True, is_abandoned=True)
            )
            claim._lose(Loss.TAKEN_OVER)

    def _answer(self, serial: int, error: Exception | None) -> None:
        """Wakes the call of `claim` that waits for this serial, if there is one."""
        if (grant := self._grants.get(serial)) is not None and not grant.done():
            grant.set_result(error)

    async def _send(self, _: None, waiting: deque[pb.MqttClaimChange]) -> None:
        """Sends one batch of claims and releases, and retries while the lease lasts."""
        self._sequence += 1
        request = pb.MqttClaimChanges(tenure=self._renewal.tenure, sequence=self._sequence)
        sizes = (change.ByteSize() for change in waiting)
        for _at in range(batch_length(sizes, _CHANGES_MAX, _CHANGE_BYTES_MAX)):
            change = waiting.popleft()
            if not change.key:  # a release
                request.changes.append(change)
            elif (claim := self._claims.get(change.serial)) is not None:
                claim._state = _State.WAITING
                request.changes.append(change)
        await retry(partial(self._change, request), on=RequestRefused, pause_s=QUICK_RETRY_S)

    async def _change(self, request: pb.MqttClaimChanges) -> None:
        if not request.changes or self.has_ended:
            return
        deadline = self._router.write_deadline(_CHANGE_TIMEOUT_S)
        response = await self._router.ask(
            self._group_id, self._operations.change, request, deadline
        )
        for serial in response.denied:
            text = "the client id belongs to another user"
            self._answer(serial, RequestRefused("PERMISSION_DENIED", text))
        for serial in response.refused:
            self._answer(serial, RequestRefused("QUOTA", "there is no room for so large a will"))


def _superseded() -> RequestRefused:
    return RequestRefused("OPERATION_CONFLICT", Loss.TAKEN_OVER.value)
