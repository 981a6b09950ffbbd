"""Checks basic.consume for a stream queue, and reads its arguments."""

from __future__ import annotations

from node.api.queues import streams
from node.api.queues.streams import StartKind, StreamOptions, StreamStart
from node.protocols.amqp import errors
from node.protocols.amqp import methods as m
from node.protocols.amqp.deliveries import NO_PREFETCH_LIMIT, ChannelDeliveries
from node.protocols.amqp.tables import EpochSeconds, FieldValue


def stream_options(method: m.BasicConsume, ledger: ChannelDeliveries, queue: str) -> StreamOptions:
    """Raises RabbitMQ's errors, in which `queue` stands for the stream."""
    arguments = method.arguments
    if "x-priority" in arguments:
        raise _invalid("x-priority", queue, "streams do not support it")
    start = _start(arguments.get(streams.STREAM_OFFSET, "next"))
    if start is None:
        raise _invalid(streams.STREAM_OFFSET, queue, "invalid_stream_offset_arg")
    if ledger.consumer_prefetch == NO_PREFETCH_LIMIT:
        raise errors.precondition_failed(f"consumer prefetch count is not set for stream {queue}")
    if method.no_ack:
        raise errors.not_implemented(f"automatic acknowledgement not supported by stream {queue}")
    try:
        value_filter = streams.value_filter(
            arguments.get(streams.STREAM_FILTER),
            matches_unfiltered=arguments.get(streams.MATCH_UNFILTERED) is True,
        )
    except ValueError as error:
        raise _invalid(streams.STREAM_FILTER, queue, str(error)) from None
    return StreamOptions(start, value_filter)


def refuse_stream_options(method: m.BasicConsume, queue: str) -> None:
    """A consumer that expects to read or filter a stream would remove the messages of a queue."""
    for name in (streams.STREAM_OFFSET, streams.STREAM_FILTER, streams.MATCH_UNFILTERED):
        if name in method.arguments:
            raise _invalid(name, queue, "only streams support it")


def _start(value: FieldValue) -> StreamStart | None:
    if isinstance(value, EpochSeconds):
        return StreamStart(StartKind.TIME_MS, 1_000 * value)
    if type(value) is int:
        return StreamStart(StartKind.OFFSET, value)
    return streams.parse_start(value) if isinstance(value, str) else None


def _invalid(argument: str, queue: str, why: str) -> errors.AmqpError:
    return errors.precondition_failed(f"invalid arg '{argument}' for {queue}: {why}")
