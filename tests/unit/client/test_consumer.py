"""What a consumer makes of nodes that refuse, repeat themselves and go away: told by a script."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from random import Random

import pytest

import quorumq
from node.base.rpc.call import Handler
from node.base.rpc.errors import RequestRefused, status_of
from quorumq import errors, methods
from quorumq.testing.in_process import InProcessCall, InProcessNetwork
from quorumq.v1 import admin_pb2, errors_pb2, records_pb2
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.loop import run_simulation

SETTLED = pb.SETTLEMENT_OUTCOME_SETTLED


class ScriptedNode:
    """`openings` and `settlements`: what came. A settlement is answered by `outcomes`, then by
    SETTLED."""

    def __init__(self) -> None:
        self.openings: list[pb.OpenSession] = []
        self.settlements: list[pb.Settlement] = []
        self.outcomes: list[pb.SettlementResult] = []
        self.heartbeats = 0
        self.heartbeat_interval_ms = 0  # as nodes of 0.1.0 tell
        self._call: InProcessCall | None = None
        self._is_open = asyncio.Event()
        self._refusal: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def handlers(self) -> dict[str, Handler]:
        answering = [
            Handler(methods.CONSUME, self._consume),
            Handler(methods.GET_METADATA, self._get_metadata),
            Handler(methods.LIST_SUBSCRIPTIONS, self._list_subscriptions),
        ]
        return {handler.method.path: handler for handler in answering}

    async def deliver(
        self, lease_id: int, *offsets: int, values: bytes = b"", generation: int = 0
    ) -> None:
        records = [records_pb2.Record(value=values or b"%d" % offset) for offset in offsets]
        batch = records_pb2.RecordBatch(
            record_count=len(records), records=records_pb2.RecordList(records=records)
        )
        delivery = pb.Delivery(
            base_offset=offsets[0],
            next_offset=offsets[-1] + 1,
            batch=batch,
            lease_id=lease_id,
            generation=generation,
        )
        delivery.ranges.add(first=offsets[0], last=offsets[-1], delivery_count=1)
        await self.say(delivery=delivery)

    async def say(self, **event: object) -> None:
        await self._is_open.wait()
        assert self._call is not None
        await self._call.write(pb.ConsumeResponse(**event))  # type: ignore[arg-type]

    def refuse(self, reason: str) -> None:
        """End the stream so."""
        self._is_open.clear()
        self._refusal.set_exception(RequestRefused(reason, "as the script says"))
        self._refusal = asyncio.get_running_loop().create_future()

    async def _consume(
        self, requests: AsyncIterator[pb.ConsumeRequest], call: InProcessCall
    ) -> None:
        self.openings.append((await anext(requests)).open)
        session_id = self.openings[-1].session_id or f"session {len(self.openings)}"
        opened = pb.Opened(
            session_id=session_id,
            session_timeout_ms=30_000,
            heartbeat_interval_ms=self.heartbeat_interval_ms,
        )
        await call.write(pb.ConsumeResponse(opened=opened))
        self._call = call
        self._is_open.set()
        refusal = self._refusal
        listening = asyncio.ensure_future(self._listen(requests, call))
        await asyncio.wait([listening, refusal], return_when="FIRST_COMPLETED")
        listening.cancel()
        await asyncio.wait([listening])
        if refusal.done():
            refusal.result()

    async def _listen(
        self, requests: AsyncIterator[pb.ConsumeRequest], call: InProcessCall
    ) -> None:
        async for request in requests:
            if request.HasField("close"):
                return
            self.heartbeats += request.HasField("heartbeat")
            if request.HasField("settle"):
                settled = pb.Settled(settle_id=request.settle.settle_id)
                for settlement in request.settle.settlements:
                    self.settlements.append(settlement)
                    for _ in settlement.ranges or [None]:
                        result = pb.SettlementResult(outcome=SETTLED)
                        settled.results.append(self.outcomes.pop(0) if self.outcomes else result)
                await call.write(pb.ConsumeResponse(settled=settled))

    async def _get_metadata(self, _request: object, _call: object) -> admin_pb2.GetMetadataResponse:
        return admin_pb2.GetMetadataResponse()

    async def _list_subscriptions(
        self, _request: object, _call: object
    ) -> admin_pb2.ListSubscriptionsResponse:
        return admin_pb2.ListSubscriptionsResponse()


def play(
    scenario: Callable[[ScriptedNode, quorumq.Consumer], Awaitable[None]],
    *,
    lease_ms: int | None = None,
) -> None:
    async def main(random: Random) -> None:
        node, network = ScriptedNode(), InProcessNetwork()
        server = network.serve("node:1", node.handlers(), status_of=status_of)
        client = await quorumq.connect("node:1", channels=network.channel, rng=random)
        async with client, client.consumer("t", "q", lease_ms=lease_ms) as consumer:
            await scenario(node, consumer)
        await server.stop()

    run_simulation(main, seed=1, until_s=600)


def test_what_arrives_twice_is_given_once() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        await node.deliver(5, 10, 11)
        await node.deliver(5, 10, 11)
        await node.deliver(4, 1)
        await node.deliver(6, 12)
        assert [record.offset for record in await consumer.getmany(3)] == [10, 11, 12]
        assert await consumer.getmany(timeout_ms=1_000) == []
        node.refuse("NODE_DRAINING")
        await node.deliver(6, 12)
        await node.deliver(7, 13)
        assert [record.offset for record in await consumer.getmany()] == [13]
        assert node.openings[1].session_id == "session 1"
        assert [last.lease_id for last in node.openings[1].last_lease_ids] == [6]

    play(scenario)


def test_who_does_not_wait_gets_what_is_there() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        assert await consumer.getmany(timeout_ms=0) == []
        await node.deliver(1, 0, 1)
        await node.deliver(2, 2)
        await asyncio.sleep(1)
        assert [record.offset for record in await consumer.getmany(2, timeout_ms=0)] == [0, 1]
        assert [record.offset for record in await consumer.getmany(timeout_ms=0)] == [2]

    play(scenario)


def test_an_expired_session_is_followed_by_a_new_one() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        await node.deliver(1, 0, 1)
        await node.deliver(2, 2)
        record = await anext(consumer)
        node.refuse("SESSION_EXPIRED")
        await node.deliver(3, 0)
        again = await anext(consumer)
        assert again.offset == 0, "what was not given out yet is gone with the session"
        assert not node.openings[1].session_id
        record.ack()
        with pytest.raises(errors.LeaseLost):
            await record.settled()
        again.ack()
        await again.settled()

    play(scenario)


def test_what_was_told_before_a_partition_was_revoked_is_in_doubt() -> None:
    """The position may be committed though nobody said so: then nobody else gets the record."""

    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        await node.say(assigned=pb.Assigned(generation=1))
        await node.deliver(0, 0, 1, generation=1)
        told, kept = await consumer.getmany(2)
        told.ack()
        await asyncio.sleep(1)
        await node.say(revoked=pb.Revoked(generation=1))
        for record, is_known in ((told, False), (kept, True)):
            with pytest.raises(errors.LeaseLost) as lost:
                await record.settled()
            assert lost.value.outcome_known is is_known

    play(scenario)


def test_a_late_answer_takes_no_partition_that_was_assigned_again() -> None:
    """The commit was on its way when the partition was revoked."""

    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        await node.say(assigned=pb.Assigned(generation=1))
        await node.deliver(0, 0, generation=1)
        (await anext(consumer)).ack()
        await asyncio.sleep(1)
        await node.say(revoked=pb.Revoked(generation=1))
        await node.say(assigned=pb.Assigned(generation=3))
        stale = errors_pb2.Error(reason=errors_pb2.REASON_STALE_GENERATION, outcome_known=True)
        await node.say(committed=pb.Committed(result=pb.CommitResult(error=stale)))
        await node.deliver(0, 0, generation=3)
        async with asyncio.timeout(5):
            (await anext(consumer)).ack()
        await asyncio.sleep(1)
        await node.say(committed=pb.Committed(result=pb.CommitResult(position=1)))
        await consumer.flush()

    play(scenario)


def test_who_is_replaced_comes_back_with_what_it_holds() -> None:
    """By an older stream of its own, whose node was cut off: nobody else knows the session."""

    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        await node.deliver(1, 0)
        held = await anext(consumer)
        waiting = asyncio.ensure_future(anext(consumer))
        node.refuse("SESSION_REPLACED")
        await asyncio.sleep(1)
        first, again = node.openings
        assert again.session_id == "session 1"
        assert not first.session_id
        await node.deliver(2, 1)
        (await waiting).ack()
        held.ack()
        await held.settled()

    play(scenario)


def test_a_settlement_that_could_not_be_done_is_told_again() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        await node.deliver(1, 0, 1, 2)
        no_leader = RequestRefused("NO_LEADER", "nobody leads").error
        refused = RequestRefused("BAD_REQUEST", "no such topic").error
        node.outcomes = [pb.SettlementResult(error=no_leader), pb.SettlementResult(error=refused)]
        first, second, third = await consumer.getmany(3)
        first.ack()
        second.dead_letter(reason="broken")
        await asyncio.gather(first.settled(), second.settled())
        told = [(settlement.WhichOneof("action")) for settlement in node.settlements]
        assert told == ["ack", "dead_letter", "ack", "retry"]
        third.ack()
        await consumer.flush()

    play(scenario)


def test_what_was_told_twice_and_is_gone_may_have_counted_the_first_time() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        await node.deliver(1, 0)
        in_doubt = RequestRefused("OUTCOME_UNKNOWN", "the leader is gone", retriable=True).error
        gone = pb.SettlementResult(outcome=pb.SETTLEMENT_OUTCOME_NOT_FOUND)
        node.outcomes = [pb.SettlementResult(error=in_doubt), gone]
        record = await anext(consumer)
        record.retry()
        with pytest.raises(errors.LeaseLost) as lost:
            await record.settled()
        assert not lost.value.outcome_known

    play(scenario)


def test_consecutive_acknowledgements_are_told_together() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        await node.deliver(1, *range(100))
        for record in await consumer.getmany(100):
            if record.offset % 10:
                record.ack()
            else:
                record.release()
        await consumer.flush()
        acks, *releases = node.settlements
        assert [(run.first, run.last) for run in acks.ranges] == [
            (at + 1, at + 9) for at in range(0, 100, 10)
        ]
        assert sum(len(release.ranges) for release in releases) == 10

    play(scenario)


def test_a_batch_that_can_not_be_read_is_told_and_the_next_one_comes() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        broken = records_pb2.RecordBatch(
            record_count=1,
            compressed=b"no zstd",
            codec=records_pb2.CODEC_ZSTD,
            uncompressed_bytes=9,
        )
        delivery = pb.Delivery(next_offset=1, batch=broken, lease_id=1)
        delivery.ranges.add(first=0, last=0, delivery_count=1)
        await node.say(delivery=delivery)
        await node.deliver(2, 1)
        with pytest.raises(errors.Corrupt, match="partition 0, lease 1"):
            await anext(consumer)
        assert (await anext(consumer)).offset == 1
        assert [settlement.WhichOneof("action") for settlement in node.settlements] == ["retry"]

    play(scenario)


def test_a_quiet_consumer_gives_signs_of_life() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        for _ in range(10):
            await asyncio.sleep(10)
            await node.say(heartbeat=pb.Heartbeat())
        assert node.heartbeats >= 9
        assert len(node.openings) == 1

    play(scenario)


def test_who_closes_waits_for_its_last_answer_and_no_longer() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        await node.deliver(1, 0)
        (await anext(consumer)).ack()
        began = asyncio.get_running_loop().time()
        await consumer.close()
        assert len(node.settlements) == 1
        assert asyncio.get_running_loop().time() - began < 1

    play(scenario)


def test_a_silent_node_is_left() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        await asyncio.sleep(25)
        assert len(node.openings) == 2

    play(scenario)


def test_a_delivery_that_takes_longer_than_heartbeats_arrives_in_the_end() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        node.heartbeat_interval_ms = 1_000
        node.refuse("NODE_DRAINING")
        await asyncio.sleep(15)
        assert len(node.openings) == 4, "two streams were left early, and the next one is not"
        await node.deliver(1, 0)
        assert (await anext(consumer)).offset == 0
        for _ in range(60):
            await asyncio.sleep(1)
            await node.say(heartbeat=pb.Heartbeat())
        await asyncio.sleep(3)
        assert len(node.openings) == 5, "a minute later silence counts as before"

    play(scenario)


def test_an_extension_that_found_no_leader_is_repeated_before_the_lease_ends() -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        node.outcomes = [pb.SettlementResult(error=RequestRefused("NO_LEADER", "none").error)]
        await node.deliver(1, 0)
        await anext(consumer)
        await asyncio.sleep(9)
        assert [one.extend.lease_ms for one in node.settlements] == [10_000, 10_000]

    play(scenario, lease_ms=10_000)


def test_every_lost_session_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        for reason in ("SESSION_REPLACED", "SESSION_EXPIRED", "SESSION_EXPIRED"):
            await node.deliver(5, 10, 11)
            await asyncio.sleep(1)
            node.refuse(reason)
            await asyncio.sleep(1)

    play(scenario)
    assert len(caplog.messages) == 2
    for message in caplog.messages:
        assert "t/q lost its session; 2 unsettled" in message
        assert "as the script says" in message
        assert "blocked" not in message


def test_late_acknowledgements_are_logged_together(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(node: ScriptedNode, consumer: quorumq.Consumer) -> None:
        for number in range(1, 6):
            node.outcomes.append(pb.SettlementResult(outcome=pb.SETTLEMENT_OUTCOME_LEASE_LOST))
            await node.deliver(number, number)
            (await anext(consumer)).ack()
            await consumer.flush()

    play(scenario)
    (message,) = caplog.messages
    assert "lost the lease on 5 record(s)" in message
