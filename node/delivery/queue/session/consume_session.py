"""Serves a Consume stream on a queue subscription, by passing its requests to a QueueSession."""

from __future__ import annotations

from collections.abc import AsyncIterator

from cluster.tasks import TaskGroup
from node.base.rpc.errors import RequestRefused, bad_request
from node.delivery.consumer_stream import (
    WINDOW_BYTES,
    ConsumerSession,
    ConsumerStream,
    SessionRequest,
)
from node.delivery.queue.session.demand import DemandPool
from node.delivery.queue.session.session import QueueSession, SessionCallbacks
from node.delivery.queue.session.session_services import SessionServices
from node.delivery.queue.session.settlement_plan import SettlementPlan, plan_settle, plan_single_ack
from quorumq.v1 import messaging_pb2 as pb

SETTLES_MAX = 1_000  # A consumer with this many unanswered Settle messages is not read further.


class ConsumeSession(ConsumerSession):
    """One Consume call on a queue subscription. All of its tasks end with the call."""

    def __init__(
        self,
        request: SessionRequest,
        stream: ConsumerStream,
        node: SessionServices,
        pool: DemandPool,
    ) -> None:
        super().__init__(request, stream, node.router)
        opened = request.opened
        callbacks = SessionCallbacks(
            deliver=stream.send_delivery,
            status=stream.send_status,
            lost=stream.refuse,
            skipped=lambda skipped: stream.send(record_skipped=skipped),
            grown=lambda topic, added: self._topic_grew(topic, added, self._session.credit),
        )
        last_lease_ids = {last.partition: last.lease_id for last in opened.last_lease_ids}
        self._session: QueueSession = QueueSession(
            node,
            pool,
            self._tasks,
            callbacks,
            topic=request.topic,
            consumer=request.consumer,
            named_partitions=request.partitions if opened.partitions else (),
            window_records=opened.window_records,
            window_bytes=opened.window_bytes or WINDOW_BYTES,
            resumes_after=last_lease_ids if opened.HasField("session_id") else None,
        )
        self._settlements = self._session.settlements

    @property
    def window_records(self) -> int:
        return self._session.window.records

    def _start(self, tasks: TaskGroup, requests: AsyncIterator[pb.ConsumeRequest]) -> None:
        tasks.start(self._read_requests(requests), name="read")
        self._session.start()

    def _stop(self) -> None:
        self._session.stop()
        super()._stop()

    async def _read_requests(self, requests: AsyncIterator[pb.ConsumeRequest]) -> None:
        try:
            async for request in requests:
                self._session.heartbeats.note_request()
                match request.WhichOneof("command"):
                    case "settle":
                        await self._settle(request.settle)
                    case "commit":
                        await self._refuse_commit(request.commit)
                    case "heartbeat":
                        self._settlements.flush_acks()
                    case "close":
                        self._stream.close()
                        await self._session.close(_received(request.close))
                        break
                    case _:
                        self._control_flow(request, self._session.credit)
        except RequestRefused as refused:
            self._stream.refuse(refused)
        while self._settlements.unanswered:
            await self._settlements.next_answer()
        self._stream.end()

    async def _refuse_commit(self, commit: pb.CommitPosition) -> None:
        text = "a subscription of kind QUEUE has no positions: settle its records"
        error = bad_request("commit", text).error
        result = pb.CommitResult(partition=commit.partition, error=error)
        self._stream.send(committed=pb.Committed(result=result))
        await self._stream.until_responses_drain()

    async def _settle(self, settle: pb.Settle) -> None:
        """Returns when the request has been sent. Raises RequestRefused if it is malformed."""
        while len(self._settlements.unanswered) >= SETTLES_MAX:
            await self._settlements.next_answer()
        subscription_id = self._consumer.subscription_id
        answer = self._stream.answers.add
        if plan := plan_single_ack(self._topic, subscription_id, settle, answer):
            self._send(plan, is_ack=True, may_defer=settle.may_defer)
        else:
            while self._must_wait(settle):
                await self._settlements.next_answer()
            plan = plan_settle(self._router, self._topic, subscription_id, settle, answer)
            is_ack = all(settlement.HasField("ack") for settlement in settle.settlements)
            self._send(plan, is_ack=is_ack, may_defer=settle.may_defer)
        await self._stream.until_responses_drain()

    def _must_wait(self, settle: pb.Settle) -> bool:
        """Returns whether earlier settlements must be answered first. One without ranges covers
        what they leave of its lease, and forwarded requests may overtake each other."""
        whole_leases = {_lease(one) for one in settle.settlements if _is_whole_lease(one)}
        plans = self._settlements.unanswered.values()
        earlier = (one for plan in plans for one in plan.settlements)
        return bool(whole_leases) and any(_lease(one) in whole_leases for one in earlier)

    def _send(self, plan: SettlementPlan, *, is_ack: bool, may_defer: bool) -> None:
        """Sends a plan, and tells the stream whether answers may wait for the next delivery."""
        answers = self._stream.answers
        if is_ack and self._session.window.records == 1 and self._stream.attaches_settled:
            answers.acknowledged(has_unanswered=bool(self._settlements.unanswered))
        else:
            answers.interrupt()
        if self._settlements.send(plan, by_link=is_ack, may_defer=may_defer):
            answers.expect_delivery()


def _received(close: pb.CloseSession) -> dict[int, int] | None:
    """Returns the consumer's last lease id by partition, or None if it has not named them."""
    if not close.HasField("received"):
        return None
    return {last.partition: last.lease_id for last in close.received.last_lease_ids}


def _is_whole_lease(settlement: pb.Settlement) -> bool:
    return not (settlement.ranges or settlement.receipts or settlement.HasField("extend"))


def _lease(settlement: pb.Settlement) -> tuple[int, int]:
    return settlement.partition, settlement.lease_id
