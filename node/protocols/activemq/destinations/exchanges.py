"""Sends to and consumes from exchanges, for STOMP's `/exchange/NAME/KEY`.

ActiveMQ takes such an address for the name of a queue. So does this broker while the exchange does
not exist, which is why a message or a consumer with an exchange also has a destination.
"""

from __future__ import annotations

from base64 import urlsafe_b64encode
from dataclasses import replace
from functools import partial

from node.api.auth import server_named
from node.protocols.activemq.destinations.destination import Destination, ExchangeAddress, Kind
from node.protocols.activemq.destinations.feeds import SubscribeOptions
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.naming import members_of
from node.protocols.activemq.destinations.parts import ClientParts
from node.protocols.activemq.destinations.records import record_of
from quorumq.v1.queues_pb2 import DeclareQueueRequest, QueueConfig
from quorumq.v1.records_pb2 import Record
from quorumq.v1.routing_pb2 import Binding, BindRequest

MISSING_EXCHANGE = "/exchange/ with an exchange that does not exist"  # as an ignored setting
# Auto-delete alone would leave a queue behind if the node died before its consumer was attached.
_UNUSED_MS = 300_000


def routable_record(message: Message, address: ExchangeAddress) -> Record:
    """Returns the record that each bound queue gets. Raises DestinationError."""
    if message.rabbitmq_expires_at_ms:
        message = replace(message, expires_at_ms=message.rabbitmq_expires_at_ms)
    record = record_of(message, message.destination)
    record.subject = address.key
    return record


async def bind_queue(
    parts: ClientParts, options: SubscribeOptions, address: ExchangeAddress
) -> str:
    """Returns the name of the consumer's queue, after creating and binding it if necessary."""
    api = parts.api
    if name := options.shared_name:
        members_of(Destination(Kind.QUEUE, name))  # This refuses reserved names.
        await parts.retrying(partial(api.destinations.open_queue, name, settings=options.new_queue))
    else:
        name = await _declare_own_queue(parts, options.new_queue)
    binding = Binding(source=address.name, queue=name, routing_key=address.key)
    request = BindRequest(namespace=parts.namespace, bindings=[binding])
    await parts.retrying(partial(api.routing.bind, request))
    return name


async def _declare_own_queue(parts: ClientParts, settings: QueueConfig | None) -> str:
    """Creates a queue with a generated name, on which the user needs no ACL entry."""
    suffix = urlsafe_b64encode(parts.random_bytes(16)).decode().rstrip("=")
    principal = parts.new_context().principal
    name = server_named.owned_name(f"{server_named.PREFIX}-{suffix}", principal)
    config = QueueConfig(durable=True, auto_delete=True, idle_expiry_ms=_UNUSED_MS)
    if settings is not None and not settings.stream:
        config.MergeFrom(settings)
    request = DeclareQueueRequest(name=name, namespace=parts.namespace, config=config)
    await parts.retrying(partial(parts.api.queues.declare_queue, request, is_server_named=True))
    return name
