"""Lists the fuzz targets by name."""

from __future__ import annotations

from tests.fuzz import (
    amqp,
    authorization,
    batches,
    filters,
    kafka,
    openwire,
    peer_frames,
    peer_messages,
    proxies,
    receipts,
    redis,
    selector,
    sqs,
    stomp,
)
from tests.fuzz.target import FuzzTarget

TARGETS: dict[str, FuzzTarget] = {
    "frames": peer_frames.FRAMES,
    "multiplexer": peer_frames.MULTIPLEXER,
    "hello": peer_messages.HELLO,
    "envelopes": peer_messages.ENVELOPES,
    "catch-up": peer_messages.CATCH_UP,
    "batch": batches.BATCH,
    "compressed-batch": batches.COMPRESSED_BATCH,
    "record-filter": filters.RECORD_FILTER,
    "subject-filter": filters.SUBJECT_FILTER,
    "receipt": receipts.RECEIPT,
    "authorization": authorization.AUTHORIZATION,
    "proxy": proxies.PROXY,
    "sqs-json": sqs.JSON,
    "sqs-query": sqs.QUERY,
    "sqs-record": sqs.RECORD,
    "kafka-batch": kafka.BATCH,
    "kafka-record": kafka.RECORD,
    "kafka-request": kafka.REQUEST,
    "amqp-table": amqp.TABLE,
    "amqp-method": amqp.METHOD,
    "amqp-message": amqp.MESSAGE,
    "amqp-connection": amqp.CONNECTION,
    "redis-parser": redis.PARSER,
    "redis-connection": redis.CONNECTION,
    "selector": selector.SELECTOR,
    "jms-record": selector.RECORD,
    "openwire-frame": openwire.FRAME,
    "openwire-connection": openwire.CONNECTION,
    "stomp-frames": stomp.FRAMES,
    "stomp-connection": stomp.CONNECTION,
}
