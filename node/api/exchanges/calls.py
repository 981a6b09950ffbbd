"""Defines the calls of RoutingService, each with the permissions that it needs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.exchange_rights import describe_right, exchange_right, forwarding_right
from node.api.access.rules import AUTHENTICATED, amounting_to, require
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.permissions import Action, Permission
from node.api.auth.quotas import Traffic
from node.api.context import RequestContext
from node.api.declarations import keeping_existing, kept_queue
from node.api.exchanges import topology_listing as forms
from node.api.exchanges.publishing import ExchangePublisher
from node.api.exchanges.sns import SnsApi
from node.api.queues.calls import QueueApi
from node.base.records.extra_keys import ExtraKeys, add_extra_keys, seal_keys
from node.base.records.headers import remove_route
from node.base.records.ingest import HEADERS_MAX
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused, check_within
from node.base.work.pace import paced
from node.base.work.steps import Steps
from node.log.produce.disk_admission import DiskAdmission
from node.log.produce.send_queues import no_room
from node.messaging.routing.arguments import ARGUMENTS_READ_MAX as ARGUMENTS_READ_MAX
from node.messaging.routing.router import Route, RoutedQueue
from node.messaging.routing.service import RoutingCore
from node.messaging.routing.sns import changes as sns_changes
from node.messaging.routing.sns import model as sns_model
from node.messaging.routing.submission import Failures, RoutedMessage
from node.messaging.routing.topology import refuse_other_settings
from node.store.metadata.routing.model import DEFAULT_EXCHANGE, StoredBinding
from quorumq.v1 import routing_pb2 as pb
from quorumq.v1.queues_pb2 import DeclareQueueRequest, DeclareQueueResponse, GetQueueRequest
from quorumq.v1.records_pb2 import Header, Record

RECORDS_MAX = 1_000  # in one Publish
COPIES_MAX = 50_000  # of all its records together

_BindingRequest = pb.BindRequest | pb.UnbindRequest


NAMES_MAX = 100  # in each list of one PublishResult


class RoutingApi:
    """Offers each RPC of routing.proto as `await api.routing.rpc_name(request, context)`."""

    def __init__(
        self,
        core: RoutingCore,
        queues: QueueApi,
        admission: Admission,
        usage: NamespaceUsage,
        disk: DiskAdmission,
    ) -> None:
        self.barrier = core.barrier
        self.work = core.work
        self.inflight_shares = core.back_pressure.shares
        self._core = core
        self._topology = core.topology
        self._admission = admission
        self._new_publisher = partial(ExchangePublisher, core, admission, usage, disk)
        query = admission.query
        change = admission.change
        self.declare_exchange = keeping_existing(
            change("DeclareExchange", self._declare, _declare_rule),
            query("FindExchange", self._find_exchange, partial(_named_rule, Action.DESCRIBE)),
        )
        self.get_exchange = query("GetExchange", self._get, partial(_named_rule, Action.DESCRIBE))
        self.list_exchanges = query("ListExchanges", self._list_exchanges, AUTHENTICATED)
        self.delete_exchange = change(
            "DeleteExchange", self._delete, partial(_named_rule, Action.ADMIN)
        )
        self.list_bindings = query("ListBindings", self._list_bindings, AUTHENTICATED)
        self.sns = SnsApi(core, admission, self._binding_rights)
        self._review_exchange = queues.review_exchange
        self.declare_queue = keeping_existing(
            partial(queues.declare_queue, prefers_shared=False), self._find_queue
        )
        self.get_queue = queues.get_queue
        self.list_queues = queues.list_queues
        self.delete_queue = queues.delete_queue
        self.purge_queue = queues.purge_queue

    def seal_keys(self, keys: Sequence[str]) -> bytes:
        """Seals blind (BCC) routing keys, to be stored in `ExtraKeys.blind`."""
        return seal_keys(self._admission.catalog.cluster_id, keys)

    async def bind(
        self, request: pb.BindRequest, context: RequestContext, *, owns_queue: bool = False
    ) -> pb.BindResponse:
        """An adapter sets `owns_queue` if it has checked that no other connection has the queue."""

        async def serve(*_: object) -> pb.BindResponse:
            rows = await forms.with_arguments(request, context)
            # A subscription needs the right to its dead-letter queue too.
            stored = [one for row in rows for one in sns_model.bindings_of(row)]
            check = partial(self._check_bindings, stored, context, owns_queue)
            added = await self._topology.bind(rows, Deadline.of(context), check)
            return pb.BindResponse(added=added)

        return await self._admission.change("Bind", serve, self._binding_rule)(request, context)

    async def unbind(
        self, request: pb.UnbindRequest, context: RequestContext, *, owns_queue: bool = False
    ) -> pb.UnbindResponse:
        async def serve(*_: object) -> pb.UnbindResponse:
            rows = await forms.with_arguments(request, context)

            def check() -> None:
                others = [row for row in rows if not _is_ended_by_owner(row, context)]
                self._check_bindings(others, context, owns_queue)

            removed = await self._topology.unbind(rows, Deadline.of(context), check)
            return pb.UnbindResponse(removed=removed)

        return await self._admission.change("Unbind", serve, self._unbinding_rule)(request, context)

    async def open_publisher(self, context: RequestContext) -> ExchangePublisher:
        """Returns a publisher for the caller's namespace, which the caller must close."""
        with AS_REFUSALS:
            ticket = await self._admission.admit("Publish", context)
        return self._new_publisher(ticket)

    async def publish(
        self, request: pb.PublishRequest, context: RequestContext, *, is_sns: bool = False
    ) -> pb.PublishResponse:
        """With `is_sns`, the results follow the rules of SNS; see PublishReport."""
        context = _publishing_context(request, context)
        with AS_REFUSALS, await self._admission.admit("Publish", context) as ticket:
            self._admission.quotas.check(context.principal, Traffic.PRODUCE)
            report = PublishReport(context, is_sns=is_sns)
            publisher = self._new_publisher(ticket, report.note_refusal)
            messages = await _routed(publisher, request)
            self._check_room(messages, context)
            context.client.published += len(messages)
            failures = await publisher.store(messages)
            results = await self._core.work.run(report.results(messages, failures))
            return pb.PublishResponse(results=results)

    def check_limits(self, messages: list[RoutedMessage], context: RequestContext) -> None:
        """Applies the limits of `publish` to a call that has opened its own publisher."""
        self._admission.quotas.check(context.principal, Traffic.PRODUCE)
        self._check_room(messages, context)

    def _check_room(self, messages: list[RoutedMessage], context: RequestContext) -> None:
        """A unary call cannot be paused like a connection, so it is refused instead."""
        limits = self._core.back_pressure
        if not limits.has_room(limits.topics_of(messages)):
            raise no_room()
        user = context.restricted_user
        if user and not self.inflight_shares.fits(user):
            raise self.inflight_shares.refusal(user)

    async def route(
        self, request: pb.PublishRequest, context: RequestContext
    ) -> list[RoutedMessage]:
        """Authorizes, routes and charges messages, which the caller stores in a transaction."""
        context = _publishing_context(request, context)
        with AS_REFUSALS, await self._admission.admit("Transact", context) as ticket:
            publisher = self._new_publisher(ticket)
            messages = await _routed(publisher, request)
            publisher.check(messages)
            return messages

    async def _declare(
        self, request: pb.DeclareExchangeRequest, context: RequestContext
    ) -> pb.DeclareExchangeResponse:
        wanted = forms.stored_exchange(request, context)
        catalog = self._core.catalog
        await self._review_exchange(wanted.namespace, wanted.name, context)
        forms.refuse_deny(wanted, catalog.exchange(wanted.namespace, wanted.name))
        may_change = context.has(exchange_right(Action.ADMIN, wanted.namespace, wanted.name))
        if not may_change and catalog.exchange(wanted.namespace, wanted.name):
            wanted = replace(wanted, arguments_json="")
        is_new = await self._topology.declare(wanted, Deadline.of(context))
        row = catalog.exchange(wanted.namespace, wanted.name) or wanted
        return pb.DeclareExchangeResponse(
            exchange=forms.exchange_info(catalog, row), already_existed=not is_new
        )

    async def _find_exchange(
        self, request: pb.DeclareExchangeRequest, context: RequestContext
    ) -> pb.DeclareExchangeResponse | None:
        """Returns None if the request would change the exchange."""
        wanted = forms.stored_exchange(request, context)
        row = await self._topology.exchange(wanted.namespace, wanted.name, Deadline.of(context))
        refuse_other_settings(wanted, row)
        if row.declared_again(wanted) != row or wanted.name == DEFAULT_EXCHANGE:
            return None
        info = forms.exchange_info(self._core.catalog, row)
        return pb.DeclareExchangeResponse(exchange=info, already_existed=True)

    async def _find_queue(
        self, request: DeclareQueueRequest, context: RequestContext
    ) -> DeclareQueueResponse | None:
        query = GetQueueRequest(name=request.name, namespace=request.namespace, renew=True)
        return kept_queue(request, (await self.get_queue(query, context)).queue)

    async def _get(
        self, request: pb.GetExchangeRequest, context: RequestContext
    ) -> pb.GetExchangeResponse:
        namespace = context.resolve_namespace(request.namespace)
        row = await self._topology.exchange(namespace, request.name, Deadline.of(context))
        info = forms.exchange_info(self._core.catalog, row)
        if context.is_call:  # A passive declaration of AMQP should not involve every node.
            await self._admission.events.catch_up(context)
            self._admission.events.add_unroutable(info, context)
        return pb.GetExchangeResponse(exchange=info)

    async def _delete(
        self, request: pb.DeleteExchangeRequest, context: RequestContext
    ) -> pb.DeleteExchangeResponse:
        namespace = context.resolve_namespace(request.namespace)
        existed = await self._topology.delete(
            namespace, request.name, Deadline.of(context), if_unused=request.if_unused
        )
        return pb.DeleteExchangeResponse(existed=existed)

    async def _list_exchanges(
        self, request: pb.ListExchangesRequest, context: RequestContext
    ) -> pb.ListExchangesResponse:
        await self._topology.refresh(Deadline.of(context))
        response = forms.exchange_page(self._core.catalog, request, context)
        for info in response.exchanges:
            self._admission.events.add_unroutable(info, context)
        return response

    async def _list_bindings(
        self, request: pb.ListBindingsRequest, context: RequestContext
    ) -> pb.ListBindingsResponse:
        await self._topology.refresh(Deadline.of(context))
        return forms.binding_page(self._core, request, context)

    def _binding_rule(
        self, request: _BindingRequest, context: RequestContext
    ) -> Iterator[Permission]:
        return self._binding_rights(forms.stored_bindings(request, context))

    def _unbinding_rule(
        self, request: pb.UnbindRequest, context: RequestContext
    ) -> Iterator[Permission]:
        """This does not read the arguments, so `unbind` checks an owner's bindings again."""
        for row in forms.stored_bindings(request, context):
            if self._has_subscription(row) and context.has(forms.owner_right(row)):
                yield forms.owner_right(row)
            else:
                yield from self._binding_rights([row])

    def _has_subscription(self, row: StoredBinding) -> bool:
        if not row.queue_key:
            return False
        subscription = sns_model.subscription_binding(row.namespace, row.source, row.destination)
        return bool(sns_changes.stored_rows(self._core.catalog, subscription))

    def _binding_rights(self, rows: Sequence[StoredBinding]) -> Iterator[Permission]:
        for row in rows:
            if row.queue_key:
                queue = self._core.router.queue(row.queue_key)
                resource = queue.resource if queue else row.queue_key
                yield Permission(Action.PRODUCE, resource, alias=row.queue_key)
            else:
                yield forwarding_right(row.namespace, row.destination)
            yield exchange_right(Action.CONSUME, row.namespace, row.source)

    def _check_bindings(
        self, rows: Sequence[StoredBinding], context: RequestContext, owns_queue: bool
    ) -> None:
        require(context, self._binding_rights(rows))
        for row in rows:
            if row.queue_key and not owns_queue and self._topology.is_exclusive(row.queue_key):
                text = f"queue '{row.destination}' is exclusive to a connection"
                raise RequestRefused("OPERATION_CONFLICT", text)


def _is_ended_by_owner(row: StoredBinding, context: RequestContext) -> bool:
    return sns_model.states_subscription(row) and context.has(forms.owner_right(row))


def _named_rule(
    action: Action,
    request: pb.DeclareExchangeRequest | pb.GetExchangeRequest | pb.DeleteExchangeRequest,
    context: RequestContext,
) -> Iterator[Permission]:
    yield exchange_right(action, context.resolve_namespace(request.namespace), request.name)


def _declare_rule(
    request: pb.DeclareExchangeRequest, context: RequestContext
) -> Iterator[Permission]:
    wanted = forms.stored_exchange(request, context)
    alternates = (*wanted.alternate, *wanted.default_alternate)
    right = exchange_right(Action.ADMIN, wanted.namespace, wanted.name)
    yield right if alternates else amounting_to(right, Action.CREATE)
    for name in alternates:
        yield forwarding_right(wanted.namespace, name)


def _publishing_context(request: pb.PublishRequest, context: RequestContext) -> RequestContext:
    context = replace(context, namespace=context.resolve_namespace(request.namespace))
    if context.deadline is None:
        context.deadline = asyncio.get_running_loop().time() + HOLD_S
    return context


async def _routed(publisher: ExchangePublisher, request: pb.PublishRequest) -> list[RoutedMessage]:
    """Validates and routes each record of a request."""
    check_within("records", len(request.records), 1, RECORDS_MAX)
    exchange = forms.checked_text("exchange", request.exchange)
    extra_keys = [
        forms.checked_text("additional_routing_keys", k) for k in request.additional_routing_keys
    ]
    messages: list[RoutedMessage] = []
    copies = 0
    async for record in paced(request.records):
        keys = forms.checked_text("subject", record.subject), *extra_keys
        if len(record.headers) <= HEADERS_MAX + 1:
            remove_route(record)
            if extra_keys:
                add_extra_keys(record, ExtraKeys(extra_keys))
        else:  # The record is refused when it is stored, and must cost little until then.
            del record.headers[HEADERS_MAX + 1 :]
        address = exchange, keys, partial(_headers_of, record), partial(_itself, record)
        route = publisher.route(*address) or await publisher.resolve(*address)
        # Each key costs about as much as a copy.
        copies += len(route.destinations) + len(extra_keys)
        if copies > COPIES_MAX and messages:
            text = f"one call can make {COPIES_MAX} copies: send fewer records at a time"
            raise RequestRefused("BATCH_TOO_LARGE", text)
        messages.append(RoutedMessage(route, record.SerializeToString(), bool(record.dedup_id)))
    return messages


def _headers_of(record: Record) -> Sequence[Header]:
    return record.headers


def _itself(record: Record) -> Record:
    return record


class PublishReport:
    """Builds the results of one Publish call, which say what each queue did with its copy. The
    messages must stay alive, because it knows them by identity.

    A publisher of SNS learns which queue has failed its message even without a right on that queue.
    """

    def __init__(self, context: RequestContext, *, is_sns: bool = False) -> None:
        self._is_sns = is_sns
        self._context = context
        # By the message's `id`, and the queue's storage id or None for all its queues.
        self._refusals: dict[int, dict[str | None, RequestRefused]] = {}

    def note_refusal(
        self, message: RoutedMessage, storage_id: str | None, refused: RequestRefused
    ) -> None:
        """Is a RefusalListener."""
        self._refusals.setdefault(id(message), {})[storage_id] = refused

    def results(
        self, messages: Sequence[RoutedMessage], failures: Failures
    ) -> Steps[list[pb.PublishResult]]:
        stored_by_all: dict[Route, pb.PublishResult] = {}
        results = []
        for message, failure in zip(messages, failures, strict=True):
            route = message.route
            if failure is not None or id(message) in self._refusals:
                result = yield from self._result(route, self._refusals.get(id(message), {}))
                if failure is not None:
                    result.error.CopyFrom(failure.error)
            elif route in stored_by_all:
                result = stored_by_all[route]
            else:
                result = yield from self._result(route, {})
                stored_by_all[route] = result
            results.append(result)
        return results

    def _result(
        self, route: Route, refusals: Mapping[str | None, RequestRefused]
    ) -> Steps[pb.PublishResult]:
        result = pb.PublishResult(queue_count=len(route.destinations))
        # If some queues have failed the message before any copy was sent, only they are named.
        has_culprit = None in refusals and len(refusals) > 1
        for queue in route.destinations:
            if len(result.queues) == NAMES_MAX and not refusals:
                break
            refused = refusals.get(queue.storage_id) or refusals.get(None)
            if refused is not None:
                result.refused_count += 1
            listed = len(result.queues if refused is None else result.refusals)
            is_withheld = has_culprit and queue.storage_id not in refusals
            if listed < NAMES_MAX and not is_withheld and self._may_name(queue):
                if refused is None:
                    result.queues.append(queue.name)
                else:
                    result.refusals.add(queue=queue.name, reason=refused.error.reason)
            if route.extra_copies:
                yield
        return result

    def _may_name(self, queue: RoutedQueue) -> bool:
        right = describe_right(queue)
        return not self._context.is_denied(right) if self._is_sns else self._context.has(right)
