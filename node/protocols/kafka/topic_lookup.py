"""Finds the topics that an administrative request names, and reports the outcome for each."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from typing import Any, TypeVar
from uuid import UUID

from node.api.topology import Topic, TopologyApi
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.errors import KafkaCode, KafkaRefused, code_of
from node.protocols.kafka.names import kafka_name, topic_name, topic_uuid
from node.rpc.errors import RequestRefused

T = TypeVar("T")

CATCH_UP_S = 1.0
# Kafka treats a timeout of 0 as a request to return early, and still makes the change.
_TIMEOUT_MS_MIN, _TIMEOUT_MS_MAX = 5_000, 120_000


async def find_topic(topology: TopologyApi, call: KafkaCall, name: str) -> Topic:
    """Returns the topic of a Kafka name. Raises RequestRefused."""
    full_name = topic_name(name)
    found = (await topology.find_topics([full_name], call.context, within_s=CATCH_UP_S))[full_name]
    if isinstance(found, RequestRefused):
        raise found
    return found


async def visible_topics(topology: TopologyApi, call: KafkaCall) -> dict[str, Topic]:
    """Returns the topics that the caller may describe, by Kafka name."""
    topics = await topology.all_topics(call.context)
    return {name: topic for topic in topics if (name := kafka_name(topic.name)) is not None}


async def names_by_uuid(topology: TopologyApi, call: KafkaCall) -> dict[UUID, str]:
    topics = await visible_topics(topology, call)
    return {topic_uuid(topic.topic_id): name for name, topic in topics.items()}


async def outcomes(
    call: KafkaCall,
    items: Sequence[T],
    serve: Callable[[T], Awaitable[dict[str, Any] | None]],
    *,
    key: Callable[[T], Hashable] | None,
    timeout_ms: int = 30_000,
) -> AsyncIterator[tuple[T, dict[str, Any]]]:
    """Serves the items in turn, and yields each with the fields of its result.

    Items with an equal `key` are refused together, as Kafka does for changes.
    """
    call.limit_time(min(max(timeout_ms, _TIMEOUT_MS_MIN), _TIMEOUT_MS_MAX))
    counts = Counter(map(key, items)) if key else None
    for item in {key(item): item for item in items}.values() if key else items:
        try:
            if key and counts and counts[key(item)] > 1:
                raise KafkaRefused(KafkaCode.INVALID_REQUEST, "the request names this twice")
            if not call.context.time_remaining():
                raise KafkaRefused(KafkaCode.REQUEST_TIMED_OUT, "the request ran out of time")
            fields = {"error_code": 0, "error_message": None, **(await serve(item) or {})}
        except KafkaRefused as refused:
            fields = {"error_code": call.fail(refused.code), "error_message": str(refused)}
        except RequestRefused as refused:
            code = code_of(refused)
            if code is KafkaCode.NOT_LEADER_OR_FOLLOWER:  # It is the controller that has no leader.
                code = KafkaCode.REQUEST_TIMED_OUT
            fields = {"error_code": call.fail(code), "error_message": refused.error.message}
        yield item, fields
        await asyncio.sleep(0)  # A refusal may not have suspended.
