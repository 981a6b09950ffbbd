"""Fails a transaction whose output is addressed to a queue that does not exist.

A direct or consistent-hash exchange hands work to a queue, so a message without one would be lost
while its input is acknowledged. The other kinds broadcast, and may well have no subscriber, so
their messages need a queue only if the publisher has marked them as mandatory.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from node.api.auth import server_named
from node.api.exchanges.publishing import Route, RoutedMessage
from node.base.rpc.errors import RequestRefused
from node.messaging.queues.transient.directory import TEMPORARY_SCHEMES
from node.store.metadata.routing.model import DEFAULT_EXCHANGE, ExchangeKind

_ADDRESSING_KINDS = (ExchangeKind.DIRECT, ExchangeKind.CONSISTENT_HASH)
# A requester that has left takes its reply queue along, and must not stop the server that replies.
_REPLY_PREFIXES = (server_named.PREFIX, "amq.rabbitmq.reply-to", *TEMPORARY_SCHEMES)


def require_queues(messages: Iterable[RoutedMessage], mandatory: Container[Route] = ()) -> None:
    """Raises RequestRefused TOPIC_NOT_FOUND. `mandatory` has the routes of mandatory messages."""
    for route, _, _ in messages:
        needs_queue = route.exchange.kind in _ADDRESSING_KINDS or route in mandatory
        if route.is_routed or not needs_queue:
            continue
        if route.key.startswith(_REPLY_PREFIXES):
            continue
        text = f"the exchange '{route.exchange.name}' has no queue for the key '{route.key}'"
        if route.exchange.name == DEFAULT_EXCHANGE:
            text = f"there is no queue '{route.key}'"
        raise RequestRefused("TOPIC_NOT_FOUND", text)
