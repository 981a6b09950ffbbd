"""Defines the calls of TransactionService, and the transactions of protocol adapters.

A transaction consists of numbered steps, each a `TransactRequest` with records, acknowledgements or
positions. It belongs either to a transactional id, which survives its process, or to a session,
which is a name that the caller chooses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.exchange_rights import may_describe
from node.api.access.rules import AUTHENTICATED, CONSUME, PRODUCE, missing_right, receipt_rule
from node.api.access.ticket import Ticket
from node.api.access.transaction_callers import (
    auditing_denial,
    id_key,
    may_on_row,
    named_caller,
    namespace_rule,
    owner_name,
    session_caller,
)
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.permissions import Action, Permission
from node.api.auth.quotas import Traffic
from node.api.context import RequestContext
from node.api.exchanges.calls import RoutingApi
from node.api.exchanges.publishing import PATIENCE_S, ExchangePublisher, Route, RoutedMessage
from node.api.queues.ledger import TransactionInputs
from node.api.transactions.fenced import FencedTransactionApi, ProducerEpoch
from node.api.transactions.missing_queues import MissingQueues
from node.base.background.timing import QUICK_RETRY_S
from node.base.records.ingest import BYTES_LIMIT, NUMBER_MAX, check_size, is_costly
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.delivery.queue.receipts import subscription_of
from node.delivery.queue.session.settlement_plan import SETTLEMENTS_MAX
from node.delivery.service import ConsumeService
from node.messaging.transactions.buffered import CommitTerms
from node.messaging.transactions.inspection import Found
from node.messaging.transactions.service import TransactionService
from node.messaging.transactions.steps import (
    TIMEOUT_MS,
    TIMEOUT_MS_MAX,
    TIMEOUT_MS_MIN,
    commit_with_retries,
)
from node.messaging.transactions.work import PlannedBatch
from node.store.metadata.objects.schedule_sessions import CREATING_PREFIX
from quorumq.v1 import transactions_pb2 as pb
from quorumq.v1.messaging_pb2 import AckRequest

__all__ = ["TIMEOUT_MS_MAX", "ProducerEpoch", "TransactionApi", "would_fail_again"]


STEP_ITEMS_MAX = 20_000
SESSION_BYTES_MAX = 64


_Target = pb.DescribeTransactionRequest | pb.AbortTransactionRequest

_CHECKED_AT_ONCE = 250  # A message with a reply address has to be parsed.
_LASTING_REASONS = frozenset(
    {
        "BAD_REQUEST",
        "BATCH_TOO_LARGE",
        "MALFORMED_BATCH",
        "PERMISSION_DENIED",
        "RECORD_TOO_LARGE",
        "TOPIC_NOT_FOUND",
    }
)


@dataclass(eq=False, repr=False)
class TransactionApi:
    """Offers each RPC of transactions.proto as `await api.transactions.rpc_name(request, context)`.

    An adapter that buffers a transaction uses `commit_buffered`, and Kafka's uses `fenced`.
    """

    _service: TransactionService
    _routing: RoutingApi
    _consume: ConsumeService
    _admission: Admission
    _usage: NamespaceUsage
    _missing: MissingQueues

    def __post_init__(self) -> None:
        self._inspector = self._service.inspector
        self.fenced = FencedTransactionApi(
            self._service.router, self._service.coordinators, self._admission
        )
        query = self._admission.query
        self.open_transactional_producer = query(
            "OpenTransactionalProducer", self._open, namespace_rule
        )
        self.list_transactions = query("ListTransactions", self._list, AUTHENTICATED)
        self.describe_transaction = query("DescribeTransaction", self._describe, AUTHENTICATED)
        self.abort_transaction = self._admission.change(
            "AbortTransaction", self._abort, AUTHENTICATED
        )

    async def transact(
        self, request: pb.TransactRequest, context: RequestContext
    ) -> pb.TransactResponse:
        with AS_REFUSALS, await self._admission.admit("Transact", context) as ticket:
            _check_step(request)
            if request.HasField("producer"):
                name = request.producer
                with auditing_denial(self._admission, ticket):
                    caller = named_caller(name.namespace, name.transactional_id, context)
            else:
                caller = session_caller(request.session, context)
            messages: Sequence[RoutedMessage] = ()
            if request.end != pb.TRANSACTION_END_ABORT:
                _merge_acks(request)
                await self._authorize(ticket, request)
                routed: list[RoutedMessage] = []
                for publish in request.publishes:
                    routed += await self._routing.route(publish, context)
                inputs = TransactionInputs(request.acks, positions=request.positions)
                messages = await self._missing.check(routed, inputs, context)
            with auditing_denial(self._admission, ticket):
                steps = self._service.steps
                deadline = Deadline.of(context)
                may_name = partial(may_describe, context)
                run = partial(
                    steps.transact, caller, request, messages, deadline, may_name=may_name
                )
                user = context.restricted_user
                response = await (self._charged(user, request, messages, run) if user else run())
            if request.end != pb.TRANSACTION_END_ABORT:
                count = sum(one.batch.record_count for one in request.records)
                context.client.published += count + len(messages)
            return response

    async def commit_buffered(
        self,
        publisher: ExchangePublisher,
        messages: Sequence[RoutedMessage],
        inputs: TransactionInputs,
        context: RequestContext,
        session: str = "",
        *,
        mandatory: Container[Route] = (),
    ) -> None:
        """Stores messages that `publisher` has routed and settles records, all or nothing.

        `mandatory` has the routes of the messages whose publisher insists on a queue.
        A transaction that creates schedules needs a `session` from `new_creating_session`.
        Raises RequestRefused. Nothing has taken effect, unless its outcome is unknown.
        """
        if not (inputs.consumed or session) and publisher.is_atomic(messages):
            publisher.require_rights(messages)
            (refused,) = await publisher.store(messages)
            if refused:
                raise refused
            return
        try:
            if inputs.consumed:
                messages = await self._missing.check(messages, inputs, context, mandatory)
            await self._commit_routed(publisher, messages, inputs.acks, context, session)
        except RequestRefused as refused:
            if would_fail_again(refused):
                inputs.postpone()
            raise

    async def _commit_routed(
        self,
        publisher: ExchangePublisher,
        messages: Sequence[RoutedMessage],
        acks: Sequence[AckRequest],
        context: RequestContext,
        session: str,
    ) -> None:
        with AS_REFUSALS, await self._admission.admit("Transact", context) as ticket:
            for first in range(0, len(messages), _CHECKED_AT_ONCE):
                if first:
                    await asyncio.sleep(0)
                some = messages[first : first + _CHECKED_AT_ONCE]
                publisher.require_rights(some)
                publisher.check(some)
            await self._commit(ticket, messages, (), acks, session)

    def new_creating_session(self) -> str:
        """Returns a session for one transaction, whose outcome pending schedules can await."""
        return CREATING_PREFIX + self._service.buffered.new_session()

    async def commit_planned(
        self, planned: Sequence[PlannedBatch], acks: Sequence[AckRequest], context: RequestContext
    ) -> None:
        """Works like `commit_buffered` for batches that the caller has already admitted."""
        with AS_REFUSALS, await self._admission.admit("Transact", context) as ticket:
            await self._commit(ticket, (), planned, acks)

    async def _commit(
        self,
        ticket: Ticket,
        messages: Sequence[RoutedMessage],
        planned: Sequence[PlannedBatch],
        acks: Sequence[AckRequest],
        session: str = "",
    ) -> None:
        """Commits a whole transaction, and retries until the deadline while nothing is written."""
        context = ticket.context
        step = pb.TransactRequest(acks=acks)
        await self._authorize(ticket, step)
        deadline = Deadline(PATIENCE_S) if context.deadline is None else Deadline.of(context)
        terms = CommitTerms(owner_name(context), deadline, int(2_000 * PATIENCE_S), session)
        may_name = partial(may_describe, context)

        async def run() -> None:
            work = await self._service.steps.accept(
                step, messages, deadline, drops_deleted=False, may_name=may_name, planned=planned
            )
            await self._service.buffered.commit(work, terms)

        user = context.restricted_user
        attempt = partial(self._charged, user, step, messages, run) if user else run
        await commit_with_retries(attempt, deadline, QUICK_RETRY_S)

    async def _charged[T](
        self,
        user: str,
        step: pb.TransactRequest,
        messages: Sequence[RoutedMessage],
        run: Callable[[], Awaitable[T]],
    ) -> T:
        """Runs a step within the user's share of in-flight bytes, if the step has any records."""
        size = sum(records.ByteSize() for records in step.records)
        size += sum(len(data) * len(route.topic_ids) for route, data, _ in messages)
        with self._routing.inflight_shares.taken(user if size else "", size):
            return await run()

    async def _authorize(self, ticket: Ticket, step: pb.TransactRequest) -> None:
        context = ticket.context
        admission = self._admission
        if step.records or step.publishes:
            admission.quotas.check(context.principal, Traffic.PRODUCE)
        for number, records in enumerate(step.records):
            if number:
                await asyncio.sleep(0)
            await admission.authorize(ticket, records, PRODUCE)
            self._usage.check(context.qualify(records.topic))
            batch = records.batch.SerializeToString()
            if is_costly(batch):
                await self._routing.work.run(check_size(batch, BYTES_LIMIT))
            if context.authorizer is not None:
                admission.quotas.charge(context.principal, Traffic.PRODUCE, len(batch))
                await admission.authorize_replies(ticket, records.topic, batch)
        for acks in step.acks:
            rule = CONSUME if acks.topic else receipt_rule
            await self._consume.resolve_receipts(acks, context)
            await admission.authorize(ticket, acks, rule, admission.reply_rule.of_settlements)
        for positions in step.positions:
            await admission.authorize(ticket, positions, CONSUME)

    async def _open(
        self, request: pb.OpenTransactionalProducerRequest, context: RequestContext
    ) -> pb.OpenTransactionalProducerResponse:
        name = request.namespace, request.transactional_id
        with auditing_denial(self._admission, Ticket("OpenTransactionalProducer", context)):
            opened = await self.fenced.new_epoch(*name, TIMEOUT_MS, None, context)
        producer = pb.TransactionalProducer(
            transactional_id=request.transactional_id,
            namespace=id_key(*name, context).partition("/")[0],
            producer_id=opened.producer_id,
            epoch=opened.epoch,
        )
        return pb.OpenTransactionalProducerResponse(producer=producer)

    async def _list(
        self, request: pb.ListTransactionsRequest, context: RequestContext
    ) -> pb.ListTransactionsResponse:
        is_visible = partial(may_on_row, Action.DESCRIBE, context)
        return await self._inspector.page(request, is_visible, context)

    async def _describe(
        self, request: pb.DescribeTransactionRequest, context: RequestContext
    ) -> pb.DescribeTransactionResponse:
        info = self._inspector.info(await self._find(request, context), context)
        return pb.DescribeTransactionResponse(transaction=info)

    async def _abort(
        self, request: pb.AbortTransactionRequest, context: RequestContext
    ) -> pb.AbortTransactionResponse:
        found = await self._find(request, context)
        if not may_on_row(Action.ADMIN, context, found.row):
            raise missing_right(context, Permission(Action.ADMIN))
        found = await self._inspector.abort(found, Deadline.of(context))
        return pb.AbortTransactionResponse(transaction=self._inspector.info(found, context))

    async def _find(self, request: _Target, context: RequestContext) -> Found:
        if request.WhichOneof("target") is None:
            raise bad_request("transaction_id", "or transactional_id is required")
        key = ""
        if request.HasField("transactional_id"):
            key = id_key(request.namespace, request.transactional_id, context)
        is_visible = partial(may_on_row, Action.DESCRIBE, context)
        deadline = Deadline.of(context)
        return await self._inspector.one(key, request.transaction_id, is_visible, deadline)


def would_fail_again(refused: RequestRefused) -> bool:
    """Returns whether a transaction has failed because of what it contains. After a failover or at
    a full queue, its repetition can succeed, and the order of its inputs must be kept."""
    if refused.is_temporary:
        return False
    return refused.reason in _LASTING_REASONS or refused.error.limit.name == "transaction_bytes"


def _check_step(step: pb.TransactRequest) -> None:
    if not step.HasField("producer") and not 1 <= len(step.session.encode()) <= SESSION_BYTES_MAX:
        raise bad_request(
            "session", f"must have 1 to {SESSION_BYTES_MAX} bytes, or name a producer"
        )
    check_within("number", step.number, 1, NUMBER_MAX)
    if step.end not in pb.TransactionEnd.values():
        raise bad_request("end", f"{step.end} is not known")
    if step.end == pb.TRANSACTION_END_ABORT:
        return
    if step.timeout_ms:
        check_within("timeout_ms", step.timeout_ms, TIMEOUT_MS_MIN, TIMEOUT_MS_MAX)
    count = 0
    for items in _item_counts(step):
        count += items
        if count > STEP_ITEMS_MAX:
            text = f"a step may have {STEP_ITEMS_MAX} entries: divide it into several steps"
            raise RequestRefused("BATCH_TOO_LARGE", text)


def _merge_acks(step: pb.TransactRequest) -> None:
    """Joins the entries of each subscription. Receipts are opaque, so clients send one each."""
    if len(step.acks) < 2:
        return
    merged: list[AckRequest] = []
    latest: dict[tuple[str, ...], AckRequest] = {}
    for acks in step.acks:
        receipt = next((one.receipts[0] for one in acks.settlements if one.receipts), "")
        names = acks.topic, acks.topic_id, acks.subscription, acks.subscription_id
        key = *names, receipt and subscription_of(receipt, "acks.settlements.receipts")
        target = latest.get(key)
        if target is None or len(target.settlements) + len(acks.settlements) > SETTLEMENTS_MAX:
            target = AckRequest()
            merged.append(target)
            latest[key] = target
        target.MergeFrom(acks)
    del step.acks[:]
    step.acks.extend(merged)


def _item_counts(step: pb.TransactRequest) -> Iterator[int]:
    yield len(step.records)
    yield from (max(1, len(one.records)) for one in step.publishes)
    yield from (max(1, len(one.positions)) for one in step.positions)
    for acks in step.acks:
        if not acks.settlements:
            yield 1
        yield from (max(1, len(one.ranges) + len(one.receipts)) for one in acks.settlements)
