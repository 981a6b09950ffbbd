"""Lists fixed sequences for stream queues. Their counts are not compared, as RabbitMQ's lag."""

from __future__ import annotations

from datetime import UTC, datetime

from tests.amqp.parity.probe import MethodCall, call
from tests.amqp.parity.scenarios import consume, dead_letters_to, declare, get, publish, reject

_LOG = "@log"


def _stream(flags: dict[str, object] | None = None, **arguments: object) -> MethodCall:
    fields = declare(_LOG, queue_type="stream", **arguments).fields
    return call(1, "Queue.Declare", **fields | (flags or {}))


def _read(channel: int, offset: object, prefetch: int = 10, **others: object) -> list[MethodCall]:
    arguments = declare(stream_offset=offset, **others).fields["arguments"]
    qos = call(channel, "Basic.Qos", prefetch_count=prefetch)
    return [qos, consume(channel, _LOG, arguments=arguments)]


# Each confirmed message is a chunk of its own, for which RabbitMQ's filters are exact.
_EMPTY = [_stream(), call(1, "Confirm.Select")]
_FILLED = [*_EMPTY, *(publish(body, _LOG, delivery_mode=2) for body in "abc")]
_MORE = [publish(body, _LOG, delivery_mode=2) for body in "de"]
_PAST, _FUTURE = (datetime(year, 1, 1, tzinfo=UTC) for year in (2001, 2101))

STREAM_SCENARIOS: dict[str, list[MethodCall]] = {
    "declarations": [
        *(_stream({"durable": False}), _stream({"exclusive": True})),
        *(_stream({"auto_delete": True}), _stream({"queue": ""})),
        *(_stream(message_ttl=1), _stream(max_length=1), _stream(single_active_consumer=True)),
        *(_stream(max_age="1d"), _stream(max_age="0s"), _stream(max_age=1)),
        *(_stream(stream_filter_size_bytes=15), _stream(initial_cluster_size=0)),
        _stream(stream_max_segment_size_bytes=3_000_000_001),
        *(_stream(max_age="1h"), _stream(max_age="1h"), _stream(max_age="2h"), _stream()),
        *(_stream(max_age="1h", max_length_bytes=1), declare(_LOG)),
        *(declare(), declare(queue_type="stream")),
    ],
    "refusals": [
        *(_stream(), get(_LOG), call(1, "Queue.Purge", queue=_LOG), consume(1, _LOG)),
        *(*_read(1, "1x"), *_read(1, "first", priority=1)),
        *(call(1, "Basic.Qos", prefetch_count=1), consume(1, _LOG, no_ack=True)),
    ],
    "names": [*_FILLED, *_read(2, "first"), *_read(3, "last"), *_read(4, "next"), *_MORE],
    "numbers": [*_FILLED, *_read(2, 1), *_read(3, 3), *_read(4, 4), *_MORE],
    "times": [*_FILLED, *_read(2, _PAST), *_read(3, _FUTURE), *_read(4, "1h"), *_MORE],
    "settlements": [
        *(*_FILLED, *_MORE, *_read(1, "first", 1)),
        *(reject(1, requeue=True), reject(2), call(1, "Basic.Ack", delivery_tag=3)),
        call(3, "Queue.Delete", queue=_LOG, nowait=True),
    ],
    "filters": [
        *_FILLED,
        *(publish(x, _LOG, delivery_mode=2, headers={"x-stream-filter-value": x}) for x in "xyz"),
        *_read(2, "first", stream_filter="y"),
        *_read(3, "first", stream_filter=["x", "z"]),
        *_read(4, "first", stream_filter="z", stream_match_unfiltered=True),
    ],
    "an empty filter value": [
        *_FILLED,
        *(
            publish(x, _LOG, delivery_mode=2, headers={"x-stream-filter-value": x})
            for x in ("", "x")
        ),
        *_read(2, "first", stream_filter=""),
        *_read(3, "first", stream_filter="x"),
        *_read(4, "first", stream_filter="x", stream_match_unfiltered=True),
    ],
    "routing": [
        *(*_EMPTY, *_read(3, "first")),
        call(1, "Exchange.Declare", exchange="@x0", exchange_type="fanout"),
        call(1, "Queue.Bind", queue=_LOG, exchange="@x0"),
        call(1, "Basic.Publish", exchange="@x0", routing_key="k", properties={"delivery_mode": 2}),
        *(declare(**dead_letters_to(_LOG)), publish(delivery_mode=2), get(), reject(1)),
    ],
}
