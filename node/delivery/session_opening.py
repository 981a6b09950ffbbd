"""Validates the OpenSession request with which a consumer begins, and fills in its defaults."""

from __future__ import annotations

from cluster.api import RandomSource
from node.base.records.ingest import PRIORITY_MAX
from node.base.rpc.errors import bad_request
from node.delivery.consumer_stream import (
    SessionRequest,
    check_session_timeout,
    checked_window,
    requested_partitions,
)
from node.delivery.selectors import check_selector
from node.log.read.request import accepts_zstd, check_message_bytes
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import check_lease, queue_settings
from node.v1 import consume_pb2 as own
from quorumq.v1 import messaging_pb2 as pb

SESSION_TIMEOUT_MS = 30_000
NAME_BYTES_MAX = 200


def session_request(
    opened: pb.OpenSession,
    topic: Topic,
    subscription: Subscription,
    *,
    node_id: int,
    now_ms: int,
    random: RandomSource,
) -> SessionRequest:
    """Returns the validated request. Raises RequestRefused."""
    timeout_ms = opened.session_timeout_ms or SESSION_TIMEOUT_MS
    check_session_timeout("open.session_timeout_ms", timeout_ms)
    _check_options(opened, subscription)
    consumer = own.OpenConsumer(
        subscription_id=subscription.subscription_id,
        session_id=opened.session_id or new_session_id(random),
        session_timeout_ms=timeout_ms,
        consumer_name=opened.consumer_name,
        lease_ms=opened.lease_ms if opened.HasField("lease_ms") else None,
        message_bytes_max=check_message_bytes(opened.max_message_bytes),
        accepts_zstd=accepts_zstd(opened.accept_codecs),
        node_id=node_id,
        opened_at_ms=now_ms,
        priority=opened.priority,
        is_pooled=True,
        selector=opened.selector,
    )
    partitions = requested_partitions(opened.partitions, topic)
    return SessionRequest(opened, topic, subscription, consumer, partitions)


def _check_options(opened: pb.OpenSession, subscription: Subscription) -> None:
    for field in ("consumer_name", "session_id"):
        if len(getattr(opened, field).encode()) > NAME_BYTES_MAX:
            raise bad_request(f"open.{field}", f"is longer than {NAME_BYTES_MAX} bytes")
    checked_window(opened.window_records, "open.window_records")
    if opened.lease_ms:
        check_lease("open.lease_ms", opened.lease_ms)
    if opened.priority > PRIORITY_MAX:
        raise bad_request("open.priority", f"{opened.priority} is above {PRIORITY_MAX}")
    if subscription.kind is SubscriptionKind.STREAM:
        if opened.priority:
            raise bad_request("open.priority", f"{subscription.name} is of kind STREAM: has none")
        if opened.selector:
            text = f"{subscription.name} is of kind STREAM, whose consumers read every record"
            raise bad_request("open.selector", text)
    if opened.selector:
        check_selector("open.selector", opened.selector)


def new_session_id(random: RandomSource) -> str:
    return f"{random.randrange(0, 1 << 128):032x}"


def hold_ms(consumer: own.OpenConsumer, subscription: Subscription) -> int:
    """Returns how long the consumer keeps its records if no leader receives its heartbeats."""
    timeout_ms = consumer.session_timeout_ms
    if subscription.kind is SubscriptionKind.STREAM:
        return timeout_ms
    settings = queue_settings(subscription.settings)
    lease_ms = consumer.lease_ms if consumer.HasField("lease_ms") else settings.lease_ms
    return min(timeout_ms, lease_ms or timeout_ms)
