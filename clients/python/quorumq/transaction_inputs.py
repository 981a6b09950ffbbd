"""Collects the records that a transaction acknowledges and the positions that it commits.

They are sent with the commit. Until then their consumers keep extending the leases, and a worker
that dies leaves nothing behind that waits for the transaction's timeout.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from quorumq.arguments import wrong_type
from quorumq.connection import Connection
from quorumq.consumed import Action, ConsumedRecord, Enlisted, RecordHolder
from quorumq.errors import InvalidRequest, LeaseLost, QuorumqError
from quorumq.pulling import Outcome, PulledRecord, settle
from quorumq.transaction_steps import STEP_ITEMS_MAX, StepBuffer
from quorumq.v1 import messaging_pb2 as pb

Acknowledgeable = ConsumedRecord | PulledRecord | str

_GIVE_BACK_TIMEOUT_S = 10.0


class TransactionInputs:
    def __init__(self) -> None:
        self._consumed: dict[RecordHolder, Enlisted] = {}
        self._receipts: dict[str, None] = {}
        self._positions: dict[tuple[str, str], dict[int, pb.CommitPosition]] = {}
        self._not_held: ConsumedRecord | None = None

    def add(self, record: Acknowledgeable) -> None:
        if isinstance(record, ConsumedRecord):
            holder = record.held.settler.holder
            if not holder.enlist(record, self._consumed.setdefault(holder, {})):
                self._not_held = self._not_held or record
        elif isinstance(record, PulledRecord):
            self._receipts[record.receipt] = None
        elif isinstance(record, str):
            self._receipts[record] = None
        else:
            raise wrong_type("record", "a ConsumedRecord, a PulledRecord or a receipt", record)

    def set_positions(
        self, topic: str, subscription: str, positions: Mapping[int, int], metadata: str
    ) -> None:
        pb.CommitRequest(topic=topic, subscription=subscription)  # This checks the types.
        checked = {
            partition: pb.CommitPosition(partition=partition, position=at, metadata=metadata)
            for partition, at in positions.items()
        }
        self._positions.setdefault((topic, subscription), {}).update(checked)

    async def add_to(self, buffer: StepBuffer, *, deadline: float) -> None:
        """Waits until the earlier records of streams are acknowledged. Raises LeaseLost, or
        another QuorumqError at the deadline."""
        if (record := self._not_held) is not None:
            raise LeaseLost(
                f"record {record.partition}:{record.offset} of {record.topic} was not held any"
                " more: it was settled, lost, delivered again or added to another transaction"
            )
        for holder, enlisted in self._consumed.items():
            await holder.wait_for_turn(enlisted, deadline)
        for holder, enlisted in self._consumed.items():
            for request, items in holder.requests(enlisted):
                step = buffer.reserve(request.ByteSize(), items).request
                if isinstance(request, pb.AckRequest):
                    step.acks.append(request)
                else:
                    step.positions.append(request)
        # An entry is limited to one subscription, and a receipt does not reveal its own.
        for receipt in self._receipts:
            entry = buffer.reserve(len(receipt), 2).request.acks.add()
            entry.settlements.add(receipts=[receipt], ack=pb.Acknowledge())
        for (topic, subscription), positions in self._positions.items():
            if positions:
                commit = pb.CommitRequest(
                    topic=topic, subscription=subscription, positions=positions.values()
                )
                buffer.reserve(commit.ByteSize(), len(positions)).request.positions.append(commit)

    def committed(self) -> None:
        for holder, enlisted in self._take_consumed():
            holder.committed(enlisted)

    def aborted(self, action: Action, reason: str) -> None:
        """Returns the records of consumers. `give_back_receipts` does the same for the others."""
        for holder, enlisted in self._take_consumed():
            holder.aborted(enlisted, action, reason)

    def abandoned(self) -> None:
        """Lets go of records whose transaction may have committed."""
        for holder, enlisted in self._take_consumed():
            holder.abandoned(enlisted)

    async def give_back_receipts(self, connection: Connection, action: Action) -> None:
        """Ignores errors, because the leases end by themselves."""
        outcome: Outcome = "retry" if action.HasField("retry") else "release"
        receipts, self._receipts = list(self._receipts), {}

        async def give_back(some: list[str]) -> None:
            await settle(
                connection,
                some,
                outcome,
                delay_ms=None,
                reason=action.retry.reason,
                timeout_s=_GIVE_BACK_TIMEOUT_S,
            )

        for start in range(0, len(receipts), STEP_ITEMS_MAX):
            some = receipts[start : start + STEP_ITEMS_MAX]
            try:
                await give_back(some)
            except InvalidRequest:  # They belong to several subscriptions.
                for receipt in some:
                    with suppress(QuorumqError):
                        await give_back([receipt])
            except QuorumqError:
                continue

    def _take_consumed(self) -> list[tuple[RecordHolder, Enlisted]]:
        consumed, self._consumed = self._consumed, {}
        return list(consumed.items())
