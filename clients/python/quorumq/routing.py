"""Exchanges, queues and bindings. routing.proto and queues.proto describe the results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Literal

from quorumq import methods
from quorumq.admin import ServiceCalls
from quorumq.arguments import (
    PLACEMENTS,
    Duration,
    config_message,
    methods_name_arguments,
    milliseconds,
)
from quorumq.errors import from_message
from quorumq.records import Headers, encoded_header, header_pairs
from quorumq.v1 import queues_pb2, records_pb2
from quorumq.v1 import routing_pb2 as pb
from quorumq.values import Value, encode_value

ExchangeKind = Literal["direct", "fanout", "topic", "headers", "consistent-hash"]

EXCHANGE_TYPES = {
    "direct": pb.EXCHANGE_TYPE_DIRECT,
    "fanout": pb.EXCHANGE_TYPE_FANOUT,
    "topic": pb.EXCHANGE_TYPE_TOPIC,
    "headers": pb.EXCHANGE_TYPE_HEADERS,
    "consistent-hash": pb.EXCHANGE_TYPE_CONSISTENT_HASH,
}
OVERFLOWS = {
    "drop-head": queues_pb2.QUEUE_OVERFLOW_DROP_HEAD,
    "reject-publish": queues_pb2.QUEUE_OVERFLOW_REJECT_PUBLISH,
    "reject-publish-dlx": queues_pb2.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX,
}
DEAD_LETTER_STRATEGIES = {
    "at-most-once": queues_pb2.DEAD_LETTER_STRATEGY_AT_MOST_ONCE,
    "at-least-once": queues_pb2.DEAD_LETTER_STRATEGY_AT_LEAST_ONCE,
}
QUEUE_CHOICES: dict[str, Mapping[str, int]] = {
    "overflow": OVERFLOWS,
    "dead_letter_strategy": DEAD_LETTER_STRATEGIES,
}

_DEDUPLICATED_PUBLISH = replace(methods.PUBLISH, repeatable=True)


@methods_name_arguments
class Routing(ServiceCalls):
    """Manages exchanges, queues and bindings, and publishes. It is available as `client.routing`.

    An exchange copies each message to the queues whose bindings match. To consume a queue, pass its
    `topic` and `subscription` to `Client.consumer`. The exchange `amq.topic` is predeclared.

    ```python
    await client.routing.declare_queue("shipping")
    await client.routing.bind("amq.topic", queue="shipping", routing_key="order.*")
    result = await client.routing.publish("amq.topic", b"2 teapots", routing_key="order.paid")
    print(result.queues)
    ```

    ```text
    ['shipping']
    ```

    Names may contain `/`, so the namespace is a separate argument. Results and `timeout_ms` work as
    in `Admin`.
    """

    async def declare_exchange(
        self,
        name: str,
        type: ExchangeKind = "direct",
        *,
        namespace: str = "default",
        durable: bool = True,
        auto_delete: bool = False,
        internal: bool = False,
        alternate_exchange: str | None = None,
        default_alternate_exchange: str | None = None,
        delayed: bool = False,
        hash_header: str = "",
        hash_property: str = "",
        arguments_json: str | None = None,
    ) -> pb.DeclareExchangeResponse:
        """Creates an exchange unless it exists. Raises AlreadyExists if it has other settings.

        Args:
            type: How bindings are matched; see `bind`.
            durable: Whether backups include the exchange. It survives a restart in any case.
            auto_delete: Whether to delete it when its last binding is removed.
            internal: Whether only other exchanges may publish to it.
            alternate_exchange: The exchange that receives messages that match no binding.
            default_alternate_exchange: A fallback for that, which later declarations may omit.
            delayed: Whether the header `x-delay` delays delivery by that many milliseconds.
            hash_header, hash_property: What "consistent-hash" hashes instead of the routing key.
            arguments_json: The arguments to show to RabbitMQ clients. They have no other effect.
        """
        _check_choice("type", type, EXCHANGE_TYPES)
        config = pb.ExchangeConfig(
            type=EXCHANGE_TYPES[type],
            durable=durable,
            auto_delete=auto_delete,
            internal=internal,
            alternate_exchange=alternate_exchange,
            default_alternate_exchange=default_alternate_exchange,
            delayed=delayed,
            hash_header=hash_header,
            hash_property=hash_property,
            arguments_json=arguments_json,
        )
        request = pb.DeclareExchangeRequest(
            name=name, namespace=namespace, config=config, keep_existing=True
        )
        return await self._call(methods.DECLARE_EXCHANGE, request)

    async def get_exchange(self, name: str, *, namespace: str = "default") -> pb.ExchangeInfo:
        """Describes an exchange. Raises NotFound."""
        request = pb.GetExchangeRequest(name=name, namespace=namespace)
        return (await self._call(methods.GET_EXCHANGE, request)).exchange

    async def list_exchanges(
        self, *, namespace: str | None = None, prefix: str = ""
    ) -> list[pb.ExchangeInfo]:
        """Returns the exchanges of one namespace or of all, including the predeclared ones."""
        request = pb.ListExchangesRequest(
            namespace=namespace, all_namespaces=namespace is None, prefix=prefix
        )
        pages = self._pages(methods.LIST_EXCHANGES, request)
        return [found async for page in pages for found in page.exchanges]

    async def delete_exchange(
        self, name: str, *, namespace: str = "default", if_unused: bool = False
    ) -> bool:
        """Deletes an exchange with its bindings, and returns whether it existed."""
        request = pb.DeleteExchangeRequest(name=name, namespace=namespace, if_unused=if_unused)
        return (await self._call(methods.DELETE_EXCHANGE, request)).existed

    async def declare_queue(
        self,
        /,
        name: str,
        *,
        namespace: str = "default",
        config: queues_pb2.QueueConfig | None = None,
        policy: queues_pb2.QueueConfig | None = None,
        partitions: int | None = None,
        replication_factor: int | None = None,
        placement: Literal["shared", "dedicated"] | None = None,
        prefers_shared: bool = False,
        allow_data_loss: bool = False,
        consent: bytes = b"",
        keep_existing: bool = True,
        **settings: int | timedelta | str | None,
    ) -> queues_pb2.DeclareQueueResponse:
        """Creates a queue if it is missing. An existing one keeps its settings.

        Raises AlreadyExists if a setting differs that cannot be altered, such as `auto_delete`.

        Args:
            config: A QueueConfig message, whose fields override `settings`. Without it, the queue
                is durable by default.
            policy: Overriding settings that later declarations need not repeat. They replace those
                of an earlier `policy` argument.
            partitions, replication_factor, placement: Settings of the topic that stores the queue.
            prefers_shared: Whether to use shared placement where possible, unless `placement` or a
                policy decides.
            consent: That of a preview, which allows only the loss that it reported.
            allow_data_loss: Whether `policy` may delete messages of an existing queue. Otherwise
                that raises FailedPrecondition.
            keep_existing: If False, any different setting raises AlreadyExists.
            **settings: Fields of QueueConfig, such as `length_max=1000, overflow="reject-publish"`.
        """
        if placement is not None:
            _check_choice("placement", placement, PLACEMENTS)
        settings |= chosen_numbers(settings)
        wanted = config_message(queues_pb2.QueueConfig, {"durable": config is None, **settings})
        if config is not None:
            wanted.MergeFrom(config)
        request = queues_pb2.DeclareQueueRequest(
            name=name,
            namespace=namespace,
            config=wanted,
            policy=policy,
            partitions=partitions,
            replication_factor=replication_factor,
            shared=None if placement is None else placement == "shared",
            prefers_shared=prefers_shared,
            allow_data_loss=allow_data_loss,
            consent=consent,
            keep_existing=keep_existing,
        )
        response = await self._call(methods.DECLARE_QUEUE, request)
        if not response.already_existed:
            self._connection.created(response.queue.topic)
        return response

    async def get_queue(self, name: str, *, namespace: str = "default") -> queues_pb2.QueueInfo:
        """Describes a queue. Consumers take its `topic` and `subscription`. Raises NotFound."""
        request = queues_pb2.GetQueueRequest(name=name, namespace=namespace)
        return (await self._call(methods.GET_QUEUE, request)).queue

    async def list_queues(
        self,
        *,
        namespace: str | None = None,
        prefix: str = "",
        with_counts: bool = False,
        name_contains: str = "",
        names: Sequence[str] = (),
        limit: int | None = None,
        order: queues_pb2.ListOrder | None = None,
    ) -> list[queues_pb2.QueueInfo]:
        """Returns the matching queues of one namespace or of all, or the first `limit` of them."""
        request = queues_pb2.ListQueuesRequest(
            namespace=namespace,
            all_namespaces=namespace is None,
            prefix=prefix,
            with_counts=with_counts,
            name_contains=name_contains,
            names=names,
            order=order,
        )
        return await self._listed(methods.LIST_QUEUES, request, lambda page: page.queues, limit)

    async def purge_queue(
        self, name: str, *, namespace: str = "default", force: bool = False
    ) -> int:
        """Discards the ready messages and returns their number. Raises NotFound. An exclusive
        queue needs `force`."""
        request = queues_pb2.PurgeQueueRequest(name=name, namespace=namespace, force=force)
        return (await self._call(methods.PURGE_QUEUE, request)).purged_messages

    async def delete_queue(
        self,
        name: str,
        *,
        namespace: str = "default",
        if_unused: bool = False,
        if_empty: bool = False,
        force: bool = False,
    ) -> queues_pb2.DeleteQueueResponse:
        """Deletes a queue with its messages and bindings. Raises FailedPrecondition if a condition
        does not hold, or for an exclusive queue without `force`."""
        request = queues_pb2.DeleteQueueRequest(
            name=name, namespace=namespace, if_unused=if_unused, if_empty=if_empty, force=force
        )
        return await self._call(methods.DELETE_QUEUE, request)

    async def bind(
        self,
        source: str,
        *,
        queue: str | None = None,
        exchange: str | None = None,
        routing_key: str = "",
        arguments: Headers = (),
        namespace: str = "default",
    ) -> bool:
        """Binds a queue or an exchange to the exchange `source`. Returns False if already bound.

        Args:
            queue, exchange: The destination. Give exactly one.
            routing_key: The exact key for a direct exchange, or the weight for a consistent-hash
                one. For a topic exchange, it is a pattern of dot-separated words, in which `*`
                matches one word and `#` any number. Other types ignore it.
            arguments: The headers that a headers exchange matches.

        Raises:
            NotFound: The source or the destination does not exist.
        """
        binding = _binding(source, queue, exchange, routing_key, arguments)
        return await self.bind_many([binding], namespace=namespace) == 1

    async def bind_many(self, bindings: Sequence[pb.Binding], *, namespace: str = "default") -> int:
        """Adds up to 200 bindings, all or none, and returns how many are new."""
        request = pb.BindRequest(namespace=namespace, bindings=bindings)
        return (await self._call(methods.BIND, request)).added

    async def unbind(
        self,
        source: str,
        *,
        queue: str | None = None,
        exchange: str | None = None,
        routing_key: str = "",
        arguments: Headers = (),
        namespace: str = "default",
    ) -> bool:
        """Removes the binding that `bind` adds for these arguments. Returns whether it existed."""
        binding = _binding(source, queue, exchange, routing_key, arguments)
        request = pb.UnbindRequest(namespace=namespace, bindings=[binding])
        return (await self._call(methods.UNBIND, request)).removed == 1

    async def list_bindings(
        self,
        *,
        namespace: str | None = None,
        source: str = "",
        queue: str | None = None,
        exchange: str | None = None,
    ) -> list[pb.Binding]:
        """Returns the bindings of one namespace or of all, optionally by source or destination."""
        if queue is not None and exchange is not None:
            raise ValueError("a binding leads either to a queue or to an exchange")
        request = pb.ListBindingsRequest(
            namespace=namespace,
            all_namespaces=namespace is None,
            source=source,
            queue=queue,
            exchange=exchange,
        )
        pages = self._pages(methods.LIST_BINDINGS, request)
        return [found async for page in pages for found in page.bindings]

    async def publish(
        self,
        exchange: str,
        value: Value,
        *,
        routing_key: str = "",
        headers: Headers = (),
        key: bytes | None = None,
        priority: int = 0,
        ttl_ms: Duration | None = None,
        dedup_id: str | None = None,
        namespace: str = "default",
    ) -> pb.PublishResult:
        """Publishes a record to an exchange, and waits for every queue that it is routed to.

        In the result, `queues` names the queues that stored it and `refusals` those that rejected
        it. A `queue_count` of 0 means that it had no route and was discarded. A rejection raises an
        error, unless that queue is exclusive, has no `reject-publish`, and another stored it.

        Args:
            exchange: The exchange. "" routes to the queue that `routing_key` names.
            value, key, headers: As in `Producer.put`.
            priority, ttl_ms: As in `RecordOptions`, subject to each queue's settings.
            dedup_id: An id that each replicated queue stores once, so that the call can be retried.

        Raises:
            NotFound: The exchange does not exist.
            OutcomeUnknown: The record may have been stored, as when the connection broke.
        """
        record = records_pb2.Record(
            value=value if type(value) is bytes else encode_value(value, self._connection.codec),
            key=key,
            headers=map(encoded_header, header_pairs(headers)),
            subject=routing_key,
            priority=priority,
            ttl_ms=milliseconds("ttl_ms", ttl_ms),
            dedup_id=dedup_id,
        )
        (result,) = await self.publish_many(exchange, [record], namespace=namespace)
        if result.HasField("error"):
            raise from_message(result.error)
        return result

    async def publish_many(
        self, exchange: str, records: Sequence[records_pb2.Record], *, namespace: str = "default"
    ) -> list[pb.PublishResult]:
        """Publishes up to 1,000 records in order, each with its `subject` as the routing key.

        Returns a result for each, whose `error` the caller must check."""
        request = pb.PublishRequest(namespace=namespace, exchange=exchange, records=records)
        is_repeatable = all(record.dedup_id for record in request.records)
        method = _DEDUPLICATED_PUBLISH if is_repeatable else methods.PUBLISH
        return list((await self._call(method, request)).results)


def chosen_numbers(settings: Mapping[str, object]) -> dict[str, int]:
    """Returns the enum values of the queue settings that are given by name. Raises ValueError."""
    numbers = {}
    for setting, choices in QUEUE_CHOICES.items():
        if isinstance(name := settings.get(setting), str):
            _check_choice(setting, name, choices)
            numbers[setting] = choices[name]
    return numbers


def _check_choice(name: str, value: str, choices: Mapping[str, object]) -> None:
    if value not in choices:
        raise ValueError(f"{name} is one of {', '.join(choices)}, not {value!r}")


def _binding(
    source: str, queue: str | None, exchange: str | None, routing_key: str, arguments: Headers
) -> pb.Binding:
    if (queue is None) == (exchange is None):
        raise ValueError("a binding leads either to a queue or to an exchange")
    return pb.Binding(
        source=source,
        queue=queue,
        exchange=exchange,
        routing_key=routing_key,
        arguments=map(encoded_header, header_pairs(arguments)),
    )
