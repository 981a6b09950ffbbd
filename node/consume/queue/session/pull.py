"""Pull: leases by request and answer, for callers that keep no stream.

Each request has a session of its own, named by session and request, which ends with its last lease.
So a repeat finds what the first try was given, whichever node it comes through. An answer has
records of one partition. With a session timeout, each request renews the leases of those before it:
the timeout is the leases' own, so it holds whoever leads.
"""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections.abc import Awaitable, Callable, Sequence

from cluster.tasks import TaskGroup
from node.consume.consumer_stream import check_session_timeout
from node.consume.queue.leader.leader_link import AttachedPartition
from node.consume.queue.leader.registry import DispatcherRegistry
from node.consume.queue.receipts import receipts_of
from node.consume.queue.scheduling.attached import AttachedConsumer
from node.metadata.model import Subscription, Topic
from node.metadata.partition_router import PartitionRouter
from node.metadata.subscription_settings import QueueSettings, check_lease
from node.read.request import accepts_zstd, check_message_bytes, record_skipped
from node.replica.local import LocalReplica
from node.rpc.call import Deadline
from node.rpc.errors import RequestRefused, bad_request, check_within
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

RECORDS_MAX = 10_000
ANSWER_BYTES_MAX = 4 << 20  # the first batch may be larger. More would hold up the node
WAIT_MS_MAX = 60_000
LEASE_MS = 30_000  # where the subscription leases as long as a session lasts
_ID_BYTES_MAX = 200
_LOOK_S = 2.0  # of one question: longer waits are asked again
_PATIENCE_S = 1.0  # with partitions without a leader: elections take less
_LATE_S = 0.25  # so long after its wait an answer may come: only then are all asked again
_PAUSE_S = 0.05
_GRANT_S = 1.0  # until what waits is granted, or somebody else has it


class PullService:
    """Serves Pull requests by leasing records from the leaders of the requested partitions."""

    def __init__(self, router: PartitionRouter, leading: DispatcherRegistry) -> None:
        self._router = router
        self._leading = leading
        self._look = router.offer(
            "queue.pull_look", own.PullLookRequest, own.PullLookResponse, self._look_here
        )
        # Beside it, so that nodes that know no session timeouts refuse them.
        self._renew = router.offer(
            "queue.pull_renew", own.PullLookRequest, own.PullLookResponse, self._renew_here
        )
        self._pull = router.offer(
            "queue.pull",
            own.PullPartitionRequest,
            own.PullPartitionResponse,
            self._pull_here,
            changes=True,
        )

    async def pull(
        self,
        topic: Topic,
        subscription: Subscription,
        partitions: Sequence[int],
        request: own.PullPartitionRequest,
        *,
        caller: str,
        wait_s: float,
        deadline: Deadline,
    ) -> wire.PullResponse:
        """Records of one of the partitions; none if none came in time. `caller`: what the ids of
        all its sessions begin with, whose leases are renewed; empty = none are. Raises
        RequestRefused when no partition answers."""
        loop = asyncio.get_running_loop()
        # Leaders answer when the wait is over. Without time for that they would seem to be gone.
        answer_s = min(_LATE_S, deadline.left_s() / 2)
        wait_until = min(loop.time() + wait_s, deadline.at - answer_s)
        look = own.PullLookRequest(
            subscription_id=subscription.subscription_id,
            session_id=request.consumer.session_id,
            caller=caller,
            lease_ms=request.consumer.lease_ms,
        )
        start = zlib.crc32(request.consumer.session_id.encode()) % len(partitions)
        order = [*partitions[start:], *partitions[:start]]
        troubles: dict[int, RequestRefused] = {}
        given = own.PullPartitionResponse()
        while True:
            for partition in await self._find(topic, order, look, deadline, troubles):
                group_id = topic.group_ids[partition]
                given = await self._router.ask(group_id, self._pull, request, deadline)
                if given.deliveries or given.records_skipped:
                    break
            left_s = wait_until - loop.time()
            if given.deliveries or given.records_skipped or left_s <= 0:
                break
            look.wait_ms = max(1, int(min(left_s, _LOOK_S) * 1000))  # 0 would be: at once
        statuses = [
            wire.PartitionStatus(partition=partition, error=refused.error)
            for partition, refused in sorted(troubles.items())
        ]
        return wire.PullResponse(
            deliveries=given.deliveries, records_skipped=given.records_skipped, statuses=statuses
        )

    async def _find(
        self,
        topic: Topic,
        partitions: Sequence[int],
        look: own.PullLookRequest,
        deadline: Deadline,
        troubles: dict[int, RequestRefused],
    ) -> list[int]:
        """Where there are records: that which the session holds already, else all. With a wait, the
        first one that has some. `troubles`: of partitions, as they are now."""
        operation = self._renew if look.caller else self._look
        # The records of the others do not wait for a partition that has no leader.
        if look.wait_ms:
            within = Deadline(min(look.wait_ms / 1000 + _LATE_S, deadline.left_s()))

            async def ask(partition: int) -> own.PullLookResponse:
                group_id = topic.group_ids[partition]
                return await self._router.ask(group_id, operation, look, within)

            first = await _first(partitions, ask, troubles)
            if len(troubles) == len(partitions):
                refused = troubles[partitions[0]]
                if not refused.error.retriable:
                    raise refused  # the subscription was deleted
                await asyncio.sleep(min(_PAUSE_S, deadline.left_s()))
            return first
        group_ids = [topic.group_ids[partition] for partition in partitions]
        while True:
            within = Deadline(min(_PATIENCE_S, deadline.left_s() / 2))
            answers = await self._router.ask_all(group_ids, operation, look, within)
            for partition, answer in zip(partitions, answers, strict=True):
                if isinstance(answer, RequestRefused):
                    troubles[partition] = answer
            if len(troubles) < len(answers):
                break
            refused = troubles[partitions[0]]
            if refused.reason != "NO_LEADER" or deadline.left_s() < _PAUSE_S:
                raise refused
            troubles.clear()
            await asyncio.sleep(_PAUSE_S)
        found = [
            (partition, answer)
            for partition, answer in zip(partitions, answers, strict=True)
            if isinstance(answer, own.PullLookResponse)
        ]
        held = [partition for partition, answer in found if answer.holds]
        return held or [partition for partition, answer in found if answer.has_records]

    # --- where the partition is led --------------------------------------------------------------

    async def _look_here(
        self, local: LocalReplica, request: own.PullLookRequest
    ) -> own.PullLookResponse:
        _, leader = self._leading.queue_leader(local.group_id, request.subscription_id)
        leader.pull_count += 1
        holds = request.session_id in leader.queue.session_numbers
        if request.wait_ms and not holds and not leader.has_records:
            changed = asyncio.Event()
            local.store.listeners.append(changed.set)
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(request.wait_ms / 1000):
                        while not leader.has_records:
                            changed.clear()
                            await changed.wait()
            finally:
                local.store.listeners.remove(changed.set)
        return own.PullLookResponse(holds=holds, has_records=leader.has_records)

    async def _renew_here(
        self, local: LocalReplica, request: own.PullLookRequest
    ) -> own.PullLookResponse:
        """What the caller's sessions hold is its own for so much longer, when that is durable."""
        _, leader = self._leading.queue_leader(local.group_id, request.subscription_id)
        queue, settle = leader.queue, own.SettleRequest()
        until_ms = local.store.stamp().log_time_ms + request.lease_ms
        for session_id, number in queue.session_numbers.items():
            if session_id.startswith(request.caller):
                for lease_id in queue.leases_of[number]:
                    if 0 < queue.leases[lease_id].expires_at_ms < until_ms:
                        settle.extended.extend((lease_id, request.lease_ms))
        if settle.extended:
            answer = leader.settle(settle)
            leader.wake()
            await answer
        return await self._look_here(local, request)

    async def _pull_here(
        self, local: LocalReplica, request: own.PullPartitionRequest
    ) -> own.PullPartitionResponse:
        session_id = request.consumer.session_id
        _, leader = self._leading.queue_leader(local.group_id, request.consumer.subscription_id)
        changed = asyncio.Event()
        consumer = AttachedConsumer(
            request.consumer,
            partition=local.partition,
            last_lease_id=0,
            changed=lambda _consumer: changed.set(),
            wake=leader.wake,
        )
        attached = AttachedPartition(local, leader, consumer)
        is_repeat = session_id in leader.queue.session_numbers
        leader.attach(consumer)
        answer = own.PullPartitionResponse()
        try:
            if not is_repeat:
                consumer.allow(own.Allow(records=request.records_max, bytes=request.bytes_max))
            await _given(consumer, changed)
            consumer.allow(own.Allow())  # no more: what is on its way comes with the next turn
            await leader.settle(own.SettleRequest())
            await self._take_deliveries(attached, answer)
            for offset in consumer.skipped:
                skipped = record_skipped(consumer.taken, local.partition, offset)
                answer.records_skipped.append(skipped)
        finally:
            leader.detach(consumer)
        if consumer.detached is not None:
            if consumer.detached.reason == "SESSION_EXPIRED":
                return own.PullPartitionResponse()  # an operator took back what it was given
            raise consumer.detached
        if not answer.deliveries:
            await leader.close_session(session_id)
        return answer

    async def _take_deliveries(
        self, attached: AttachedPartition, answer: own.PullPartitionResponse
    ) -> None:
        """As many as fit into one message: a batch may come whole though a part of it was given.
        The others are given back."""
        leader, consumer = attached.leader, attached.consumer
        bytes_left = consumer.taken.message_bytes_max
        while consumer.unsent:
            delivery = await attached.next_delivery(self._router.repair)
            if delivery is None:
                continue
            delivery.receipts.extend(receipts_of(leader.queue.subscription_id, delivery))
            bytes_left -= delivery.ByteSize()
            if bytes_left < 0 and answer.deliveries:
                others = [delivery.lease_id, *consumer.unsent]
                returned = [number for lease_id in others for number in (lease_id, 0, 0, 0, 0)]
                await leader.settle(own.SettleRequest(returned=returned))
                return
            answer.deliveries.append(delivery)


def pull_request(
    request: pb.PullRequest, subscription_id: str, session_id: str, settings: QueueSettings
) -> own.PullPartitionRequest:
    """As the leaders are asked. Raises RequestRefused."""
    for field, text in (("request_id", request.request_id), ("session_id", session_id)):
        if not 1 <= len(text.encode()) <= _ID_BYTES_MAX:
            raise bad_request(field, f"has 1 to {_ID_BYTES_MAX} bytes")
    if request.max_records > RECORDS_MAX:
        raise bad_request("max_records", f"{request.max_records} is above {RECORDS_MAX}")
    check_within("wait_ms", request.wait_ms, 0, WAIT_MS_MAX)
    lease_ms = request.lease_ms if request.HasField("lease_ms") else settings.lease_ms or LEASE_MS
    if request.session_timeout_ms:
        check_session_timeout("session_timeout_ms", request.session_timeout_ms)
        if request.HasField("lease_ms"):
            text = "does not go together with session_timeout_ms, which ends leases by itself"
            raise bad_request("lease_ms", text)
        lease_ms = request.session_timeout_ms
    check_lease("lease_ms", lease_ms)
    message_bytes_max = check_message_bytes(request.max_message_bytes)
    return own.PullPartitionRequest(
        consumer=own.OpenConsumer(
            subscription_id=subscription_id,
            session_id=sessions_of(session_id) + request.request_id,
            lease_ms=lease_ms,
            message_bytes_max=message_bytes_max,
            accepts_zstd=accepts_zstd(request.accept_codecs),
        ),
        records_max=request.max_records or 1,
        bytes_max=min(request.max_bytes or message_bytes_max, message_bytes_max, ANSWER_BYTES_MAX),
    )


def sessions_of(session_id: str) -> str:
    """What the ids of all its pulls begin with, and those of no others: they may have a slash."""
    return session_id.replace("%", "%25").replace("/", "%2F") + "/"


async def _given(consumer: AttachedConsumer, changed: asyncio.Event) -> None:
    """Returns when it has been given records, or will not be."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_GRANT_S):
            while not (consumer.unsent or consumer.skipped or consumer.detached):
                changed.clear()
                await changed.wait()


async def _first(
    partitions: Sequence[int],
    ask: Callable[[int], Awaitable[own.PullLookResponse]],
    troubles: dict[int, RequestRefused],
) -> list[int]:
    """The first partition that finds something; none when all have answered, or do not."""
    found: list[int] = []
    answered = asyncio.Event()
    left = len(partitions)

    async def one(partition: int) -> None:
        nonlocal left
        try:
            answer = await ask(partition)
            troubles.pop(partition, None)
            if answer.holds or answer.has_records:
                found.append(partition)
        except RequestRefused as refused:
            troubles[partition] = refused
        left -= 1
        if found or not left:
            answered.set()

    async with TaskGroup("pull") as tasks:
        for partition in partitions:
            tasks.start(one(partition), name=str(partition))
        await answered.wait()
        tasks.cancel()
    return found
