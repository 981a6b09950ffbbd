"""Converts exchanges and bindings between their public and stored forms, and lists them."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING

from google.protobuf.message import Message

from node.api.access.exchange_rights import describe_right, exchange_right
from node.api.auth.permissions import Action, Permission
from node.api.context import DEFAULT_NAMESPACE, RequestContext
from node.base.deny_statements import DENY_REFUSAL, adds_deny
from node.base.rpc import paging
from node.base.rpc.errors import bad_request, check_within
from node.base.work.pace import pause_if_due
from node.messaging.routing.arguments import arguments_of
from node.messaging.routing.default_exchange import default_exchange_refusal
from node.messaging.routing.hashing import HASH_PROPERTIES
from node.messaging.routing.router import resource_of
from node.messaging.routing.sns import changes
from node.messaging.routing.sns.model import TOPIC_ATTRIBUTES, policy_of, with_stored_arguments
from node.store.metadata.routing.model import (
    BINDINGS_PER_COMMAND_MAX,
    DEFAULT_EXCHANGE,
    PREDECLARED,
    ROUTING_NAME_BYTES_MAX,
    SNS_TOPIC_BYTES_MAX,
    ExchangeKind,
    StoredBinding,
    StoredExchange,
)
from node.store.metadata.routing.tables import RoutingTables
from node.store.metadata.topics.recorded_arguments import ARGUMENTS_BYTES_MAX, check_arguments
from quorumq.v1 import routing_pb2 as pb

if TYPE_CHECKING:  # The command line converts bindings too, and routes nothing.
    from node.messaging.routing.service import RoutingCore

# One call examines at most this many bindings, so a page may be short although more follow.
_EXAMINED_MAX = 10_000
_PAGE_SNS_BYTES_MAX = 1 << 20


def checked_text(field: str, text: str) -> str:
    """Returns an exchange's name or a routing key, unless it is too long."""
    if len(text.encode()) > ROUTING_NAME_BYTES_MAX:
        raise bad_request(field, f"has more than {ROUTING_NAME_BYTES_MAX} bytes")
    return text


def stored_exchange(request: pb.DeclareExchangeRequest, context: RequestContext) -> StoredExchange:
    config = request.config
    if config.type not in map(int, ExchangeKind):
        raise bad_request(
            "config.type", "must be DIRECT, FANOUT, TOPIC, HEADERS or CONSISTENT_HASH"
        )
    _check_hash_settings(config)
    if config.HasField("arguments_json"):
        is_topic = f'"{TOPIC_ATTRIBUTES}"' in config.arguments_json
        bytes_max = SNS_TOPIC_BYTES_MAX if is_topic else ARGUMENTS_BYTES_MAX
        check_arguments(config.arguments_json, bytes_max)
    alternate = _optional_name(config, "alternate_exchange")
    default_alternate = _optional_name(config, "default_alternate_exchange")
    return StoredExchange(
        namespace=context.resolve_namespace(request.namespace),
        name=checked_text("name", request.name),
        kind=ExchangeKind(config.type),
        is_durable=config.durable,
        is_auto_delete=config.auto_delete,
        is_internal=config.internal,
        alternate=alternate,
        default_alternate=default_alternate,
        is_delayed=config.delayed,
        hash_header=checked_text("config.hash_header", config.hash_header),
        hash_property=config.hash_property,
        arguments_json=config.arguments_json,
    )


def refuse_deny(wanted: StoredExchange, current: StoredExchange | None) -> None:
    """Raises RequestRefused if the arguments add a Deny statement to an SNS topic's Policy."""
    if adds_deny(policy_of(wanted), policy_of(current) if current else ""):
        raise bad_request("config.arguments_json", f"has a Policy that is refused. {DENY_REFUSAL}")


def _optional_name(config: Message, field: str) -> tuple[str, ...]:
    """Returns a tuple with the exchange name in a field, or an empty tuple if it is unset. An empty
    string cannot stand for that, because it names the default exchange."""
    name = checked_text(f"config.{field}", getattr(config, field))
    return (name,) if config.HasField(field) else ()


def _check_hash_settings(config: pb.ExchangeConfig) -> None:
    field = "config.hash_property" if config.hash_property else "config.hash_header"
    if config.hash_property not in ("", *HASH_PROPERTIES):
        raise bad_request(field, f"must be one of {', '.join(HASH_PROPERTIES)}")
    if config.hash_header and config.hash_property:
        raise bad_request(field, "cannot be combined with a hash header")
    is_hashing = config.type == pb.EXCHANGE_TYPE_CONSISTENT_HASH
    if (config.hash_header or config.hash_property) and not is_hashing:
        raise bad_request(field, "applies only to a consistent-hash exchange")


def stored_bindings(
    request: pb.BindRequest | pb.UnbindRequest, context: RequestContext
) -> list[StoredBinding]:
    """Returns the rows without their arguments, which suffices for checking rights."""
    namespace = context.resolve_namespace(request.namespace)
    check_within("bindings", len(request.bindings), 1, BINDINGS_PER_COMMAND_MAX)
    return [_stored_binding(namespace, binding) for binding in request.bindings]


def _stored_binding(namespace: str, binding: pb.Binding) -> StoredBinding:
    if binding.WhichOneof("destination") is None:
        raise bad_request("destination", "must name a queue or an exchange")
    is_queue = binding.HasField("queue")
    if binding.source == DEFAULT_EXCHANGE or not (is_queue or binding.exchange):
        raise default_exchange_refusal()
    return StoredBinding(
        namespace=namespace,
        source=checked_text("source", binding.source),
        destination=binding.queue if is_queue else checked_text("exchange", binding.exchange),
        queue_key=resource_of(namespace, binding.queue) if is_queue else "",
        routing_key=checked_text("routing_key", binding.routing_key),
    )


async def with_arguments(
    request: pb.BindRequest | pb.UnbindRequest, context: RequestContext
) -> list[StoredBinding]:
    """Returns the complete rows of a request's bindings."""
    rows = []
    for row, binding in zip(stored_bindings(request, context), request.bindings, strict=True):
        stated = with_stored_arguments(row, binding.arguments)
        rows.append(changes.checked(stated) if isinstance(request, pb.BindRequest) else stated)
        await pause_if_due()
    return rows


def stored_binding(binding: pb.Binding) -> StoredBinding:
    """Returns the complete row of a binding that names its namespace."""
    return with_stored_arguments(_stored_binding(binding.namespace, binding), binding.arguments)


def exchange_info(catalog: RoutingTables, row: StoredExchange) -> pb.ExchangeInfo:
    return pb.ExchangeInfo(
        name=row.name,
        namespace=row.namespace,
        config=pb.ExchangeConfig(
            type=f"EXCHANGE_TYPE_{row.kind.name}",
            durable=row.is_durable,
            auto_delete=row.is_auto_delete,
            internal=row.is_internal,
            alternate_exchange=next(iter(row.alternate), None),
            default_alternate_exchange=next(iter(row.default_alternate), None),
            delayed=row.is_delayed,
            hash_header=row.hash_header,
            hash_property=row.hash_property,
            arguments_json=row.arguments_json or None,
        ),
        predeclared=row.name in PREDECLARED,
        binding_count=len(catalog.bindings_from(row.namespace, row.name)),
    )


def exchange_page(
    catalog: RoutingTables, request: pb.ListExchangesRequest, context: RequestContext
) -> pb.ListExchangesResponse:
    namespaces = {context.resolve_namespace(request.namespace)}
    if request.all_namespaces:
        namespaces = {DEFAULT_NAMESPACE, *catalog.routing_namespaces()}
    names = [(namespace, name) for namespace in namespaces for name in PREDECLARED]
    names += [
        (x.namespace, x.name) for x in catalog.exchanges.values() if x.namespace in namespaces
    ]
    visible = sorted(
        (namespace, name)
        for namespace, name in names
        if name.startswith(request.prefix) and may_see(context, namespace, name)
    )
    # A space sorts before every character of a namespace.
    chosen, token = paging.page(visible, " ".join, size=request.page_size, token=request.page_token)
    rows = (catalog.exchange(*name) for name in chosen)
    return pb.ListExchangesResponse(
        exchanges=[exchange_info(catalog, row) for row in rows if row], next_page_token=token
    )


def binding_page(
    core: RoutingCore, request: pb.ListBindingsRequest, context: RequestContext
) -> pb.ListBindingsResponse:
    size = paging.page_size(request.page_size)
    after = paging.after_of(request.page_token) or "0"
    if not (after.isascii() and after.isdigit()):
        raise bad_request("page_token", "is not a token of this list")
    candidates = _selected(core.catalog, request, context, after=int(after))
    response = pb.ListBindingsResponse()
    last_number = 0
    sns_bytes = 0
    for row in islice(candidates, _EXAMINED_MAX):
        last_number = row.number
        if may_see_binding(core, row, context):
            response.bindings.append(public_binding(row))
            sns_bytes += len(row.sns_attributes)
            if len(response.bindings) == size or sns_bytes > _PAGE_SNS_BYTES_MAX:
                break
    if next(candidates, None) is not None:
        response.next_page_token = paging.token_of(str(last_number))
    return response


def _selected(
    catalog: RoutingTables, request: pb.ListBindingsRequest, context: RequestContext, *, after: int
) -> Iterator[StoredBinding]:
    """Yields the bindings that match the request's filters, by number, beginning after `after`."""
    namespace = context.resolve_namespace(request.namespace)
    rows = catalog.bindings
    if request.source and not request.all_namespaces:
        rows = catalog.bindings_from(namespace, request.source)
    elif request.queue and not request.all_namespaces:
        rows = catalog.bindings_to_queue(resource_of(namespace, request.queue))
    wanted_kind = request.WhichOneof("destination")  # "queue", "exchange" or None
    wanted_name = getattr(request, wanted_kind) if wanted_kind else ""
    for number in sorted(number for number in rows if number > after):
        row = rows[number]
        in_namespace = request.all_namespaces or row.namespace == namespace
        if not in_namespace or request.source not in ("", row.source):
            continue
        kind = "queue" if row.queue_key else "exchange"
        if wanted_kind is None or (kind == wanted_kind and row.destination == wanted_name):
            yield row


def public_binding(row: StoredBinding) -> pb.Binding:
    return pb.Binding(
        namespace=row.namespace,
        source=row.source,
        queue=row.destination if row.queue_key else None,
        exchange=None if row.queue_key else row.destination,
        routing_key=row.routing_key,
        arguments=arguments_of(row.arguments + row.sns_attributes),
    )


def may_see(context: RequestContext, namespace: str, exchange: str) -> bool:
    return context.authorizer is None or context.has(
        exchange_right(Action.DESCRIBE, namespace, exchange)
    )


def owner_right(row: StoredBinding) -> Permission:
    """Returns the right with which a topic's owner sees and ends any of its SNS subscriptions."""
    return exchange_right(Action.ADMIN, row.namespace, row.source)


def may_see_binding(core: RoutingCore, row: StoredBinding, context: RequestContext) -> bool:
    if context.authorizer is None:
        return True
    if not may_see(context, row.namespace, row.source):
        return False
    if row.sns_attributes and context.has(owner_right(row)):
        return True
    if not row.queue_key:
        return may_see(context, row.namespace, row.destination)
    queue = core.router.queue(row.queue_key)
    if queue is None and row.outlives_queue:
        return context.has(Permission(Action.DESCRIBE, row.queue_key))
    return queue is not None and context.has(describe_right(queue))
