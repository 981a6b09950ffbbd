"""Applies the catalog commands on exchanges and bindings, deterministically.

A binding leads from its `source` exchange to the queue with the catalog key `queue_key` or, if that
is empty, to the exchange `destination`. A command is refused as *stale* if the catalog has changed
since its proposer checked it. Otherwise the reply counts the rows that it has added or dropped.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace

from cluster.controller.commands import CatalogReason, CatalogRefused, CatalogReply
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.refusals import over_limit, refusal, stale
from node.store.metadata.routing import commands as r
from node.store.metadata.routing.model import (
    ALL_BINDINGS_BYTES_MAX,
    ARGUMENT_BYTES_MAX,
    BINDINGS_MAX,
    BINDINGS_PER_END_MAX,
    DEFAULT_EXCHANGE,
    EXCHANGES_MAX,
    RESERVED_PREFIX,
    ROUTING_NAME_BYTES_MAX,
    SNS_ATTRIBUTES_BYTES_MAX,
    RoutingCounters,
    StoredBinding,
    StoredExchange,
)
from node.store.metadata.routing.tables import RoutingTables
from node.store.metadata.topics.model import is_short_name, is_topic_name, namespace_of

_INVALID = refusal(CatalogReason.BAD_REQUEST, "an exchange or a binding is not valid")


def put_exchange(tables: RoutingTables, command: r.PutExchange) -> CatalogReply:
    new = command.exchange
    if not _is_valid_exchange(new):
        return _INVALID
    if (old := tables.exchange(new.namespace, new.name)) is None:
        return _add(tables, [new], [])
    if old.difference(new):
        return stale(f"exchange {new.name} has other settings")
    return _change_exchange(tables, old, old.declared_again(new))


def set_exchange_arguments(tables: RoutingTables, command: r.SetExchangeArguments) -> CatalogReply:
    old = tables.exchanges.get(command.number)
    if old is None or old.arguments_json != command.replaced_json:
        return stale("the exchange has changed")
    return _change_exchange(tables, old, replace(old, arguments_json=command.arguments_json))


def _change_exchange(
    tables: RoutingTables, old: StoredExchange, new: StoredExchange
) -> CatalogReply:
    more_bytes = new.extra_bytes - old.extra_bytes
    if more_bytes > 0 and (refused := _refuse_growth(tables, 0, (), more_bytes)):
        return refused
    if new != old:
        tables.put(new)
    return r.TopologyChanged(count=0)


def drop_exchange(tables: RoutingTables, command: r.DropExchange) -> CatalogReply:
    if (row := tables.exchanges.get(command.number)) is None:
        return r.TopologyChanged(count=0)
    if command.if_unused and tables.bindings_from(row.namespace, row.name):
        return stale(f"exchange {row.name} has bindings")
    tables.drop(row)
    return r.TopologyChanged(count=1)


def add_bindings(tables: RoutingTables, command: r.AddBindings) -> CatalogReply:
    for row in command.bindings:
        if not _is_valid_binding(row):
            return _INVALID
        has_exchanges = _has_exchanges(tables, row, added=())
        if not (has_exchanges and _has_queue(tables, row, command.queue_objects)):
            return stale(f"{row.source} or {row.destination} was deleted")
    if command.replaced and (refused := _drop_replaced(tables, command)):
        return refused
    return _add(tables, [], _missing(tables, command.bindings))


def _drop_replaced(tables: RoutingTables, command: r.AddBindings) -> CatalogRefused | None:
    """Drops nothing unless the command's bindings can be added afterwards."""
    if not all(number in tables.bindings for number in command.replaced):
        return stale("a binding has changed")
    rows = [tables.bindings[number] for number in dict.fromkeys(command.replaced)]
    if command.bindings:
        sources = (tables.exchange(row.namespace, row.source) for row in rows)
        if any(source is not None and source.is_auto_delete for source in sources):
            return _INVALID
        freed_bytes = sum(row.size_bytes for row in rows)
        if refused := _refuse_growth(tables, 0, command.bindings, -freed_bytes):
            return refused
    for row in rows:
        tables.drop(row)
    return None


def drop_bindings(tables: RoutingTables, command: r.DropBindings) -> CatalogReply:
    # Count first, because a drop can take further bindings along with an auto-delete exchange.
    count = sum(number in tables.bindings for number in dict.fromkeys(command.numbers))
    for number in command.numbers:
        if (row := tables.bindings.get(number)) is not None:
            tables.drop(row)
    return r.TopologyChanged(count=count)


def import_topology(tables: RoutingTables, command: r.ImportTopology) -> CatalogReply:
    """Adds the missing exchanges and bindings, and skips the bindings that lack an end."""
    if not all(map(_is_valid_exchange, command.exchanges)):
        return _INVALID
    if not all(map(_is_valid_binding, command.bindings)):
        return _INVALID
    exchanges = {
        (row.namespace, row.name): row
        for row in command.exchanges
        if tables.exchange(row.namespace, row.name) is None
    }
    bindings = (
        row
        for row in command.bindings
        if _has_exchanges(tables, row, exchanges) and _has_queue(tables, row, objects=())
    )
    return _add(tables, exchanges.values(), _missing(tables, bindings))


def full_routing_limit(
    tables: RoutingTables, exchanges: int, bindings: Collection[StoredBinding], more_bytes: int = 0
) -> tuple[str, int] | None:
    """Returns the name and value of the limit that adding `bindings` and a number of `exchanges`
    would exceed, if any."""
    size = tables.binding_bytes + more_bytes + sum(row.size_bytes for row in bindings)
    limits = (
        ("exchanges", EXCHANGES_MAX, len(tables.exchanges) + exchanges),
        ("bindings", BINDINGS_MAX, len(tables.bindings) + len(bindings)),
        ("bindings_per_exchange_or_queue", BINDINGS_PER_END_MAX, _most_per_end(tables, bindings)),
        ("binding_bytes", ALL_BINDINGS_BYTES_MAX, size),
    )
    return next(((name, limit) for name, limit, wanted in limits if wanted > limit), None)


def _most_per_end(tables: RoutingTables, bindings: Collection[StoredBinding]) -> int:
    """Returns the most bindings that any source or destination of these new ones would have."""
    sources = Counter((row.namespace, row.source) for row in bindings)
    queues = Counter(row.queue_key for row in bindings if row.queue_key)
    targets = Counter((row.namespace, row.destination) for row in bindings if not row.queue_key)
    totals = [len(tables.bindings_from(*name)) + added for name, added in sources.items()]
    totals += [len(tables.bindings_to_queue(key)) + added for key, added in queues.items()]
    totals += [len(tables.bindings_to_exchange(*name)) + added for name, added in targets.items()]
    return max(totals, default=0)


def _refuse_growth(
    tables: RoutingTables, exchanges: int, bindings: Collection[StoredBinding], more_bytes: int
) -> CatalogRefused | None:
    if (exceeded := full_routing_limit(tables, exchanges, bindings, more_bytes)) is None:
        return None
    name, limit = exceeded
    return over_limit(f"the cluster can have at most {limit} {name.replace('_', ' ')}")


def _add(
    tables: RoutingTables,
    exchanges: Collection[StoredExchange],
    bindings: Collection[StoredBinding],
) -> CatalogReply:
    extra_bytes = sum(row.extra_bytes for row in exchanges)
    if refused := _refuse_growth(tables, len(exchanges), bindings, extra_bytes):
        return refused
    for exchange in exchanges:
        number = tables.take_number("next_exchange", of=RoutingCounters)
        tables.put(replace(exchange, number=number))
    for binding in bindings:
        tables.put(replace(binding, number=tables.take_number("next_binding", of=RoutingCounters)))
    return r.TopologyChanged(count=len(exchanges) + len(bindings))


def _missing(tables: RoutingTables, bindings: Iterable[StoredBinding]) -> list[StoredBinding]:
    distinct = {row.identity: row for row in bindings}
    return [row for key, row in distinct.items() if key not in tables.binding_by_identity]


def _has_exchanges(
    tables: RoutingTables, row: StoredBinding, added: Collection[tuple[str, str]]
) -> bool:
    """Returns whether the binding's exchanges exist, or are `added` by the same command."""
    names = (row.source,) if row.queue_key else (row.source, row.destination)
    return all(
        (row.namespace, name) in added or tables.exchange(row.namespace, name) for name in names
    )


def _has_queue(tables: RoutingTables, row: StoredBinding, objects: Collection[int]) -> bool:
    """Returns whether the binding's key still names the queue that its proposer meant."""
    if not row.queue_key or row.outlives_queue:
        return True
    stored = tables.objects.get((QUEUE_KIND, row.queue_key))
    if stored is not None:
        is_same = stored.subscription_id == row.subscription_id
        # An exclusive queue has no subscription, so the number of its object identifies it.
        return is_same and (bool(row.subscription_id) or stored.number in objects)
    # A queue that was not declared has no object, and is named after its topic.
    topic = tables.topic_of_subscription(row.subscription_id)
    return topic is not None and topic.name == row.queue_key


def _is_valid_exchange(row: StoredExchange) -> bool:
    return (
        is_short_name(row.namespace)
        and row.name != DEFAULT_EXCHANGE
        and not row.name.startswith(RESERVED_PREFIX)
        and max(len(row.alternate), len(row.default_alternate)) <= 1
        and all(map(_fits, (row.name, *row.alternate, *row.default_alternate)))
    )


def _is_valid_binding(row: StoredBinding) -> bool:
    if row.queue_key:
        is_valid = is_topic_name(row.queue_key) and namespace_of(row.queue_key) == row.namespace
    else:
        is_valid = is_short_name(row.namespace) and not row.subscription_id
    return (
        is_valid
        and DEFAULT_EXCHANGE not in (row.source, row.destination)
        and _fits(row.routing_key)
        and len(row.arguments) <= ARGUMENT_BYTES_MAX
        and len(row.sns_attributes) <= SNS_ATTRIBUTES_BYTES_MAX
    )


def _fits(text: str) -> bool:
    return len(text.encode()) <= ROUTING_NAME_BYTES_MAX
