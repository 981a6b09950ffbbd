"""Keeps a requester from directing a responder's replies into a topic that is closed to it."""

from __future__ import annotations

from node.api.context import RequestContext
from node.api.rules import denied
from node.auth.permissions import Action, Permission
from node.metadata.tables import TopicTables
from node.records.compression import decompressed
from node.records.ingest import HEADERS_PER_BATCH_MAX, parse
from node.rpc.errors import RequestRefused
from node.rpc.produce_request import ReceivedProduce
from quorumq.v1.columns_pb2 import RecordBatchColumns
from quorumq.v1.records_pb2 import Header

_REPLY_TO = b"reply-to"


def reply_topic_rule(
    catalog: TopicTables, received: ReceivedProduce, context: RequestContext
) -> tuple[Permission, ...]:
    """Denies a batch whose `reply-to` header names a topic that the caller can neither consume
    nor produce to. Values that name no topic are the application's own affair."""
    for name in _reply_addresses(bytes(received.batch or b"")):
        topic = context.qualify(name)
        if catalog.topic_by_name(topic) is not None and not (
            context.has(Permission(Action.CONSUME, topic, via_subscription=True))
            or context.has(Permission(Action.PRODUCE, topic))
        ):
            lacking = Permission(Action.CONSUME, topic)
            raise denied(f"{context.principal.name} lacks the right {lacking}, named in reply-to")
    return ()


def _reply_addresses(batch: bytes) -> list[str]:
    """Raises BatchRefused or RequestRefused for a batch that the leader would reject as well."""
    batch = decompressed(batch)
    if _REPLY_TO not in batch:
        return []
    encoded = parse(RecordBatchColumns, batch).records.records.headers
    if len(encoded) > HEADERS_PER_BATCH_MAX:
        text = f"the batch has {len(encoded)} headers, {HEADERS_PER_BATCH_MAX} are allowed"
        raise RequestRefused("BATCH_TOO_LARGE", text)
    headers = (parse(Header, one) for one in dict.fromkeys(encoded) if _REPLY_TO in one)
    return [one.value.decode(errors="replace") for one in headers if one.name == "reply-to"]
