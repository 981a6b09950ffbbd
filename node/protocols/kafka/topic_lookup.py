"""Finds the topics that an administrative request names, and reports the outcome of each item.

Kafka answers such a request item by item, each with an error code and a message. Here an outcome is
a dict of those fields, which the handler passes to the response's constructor.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Sequence
from typing import Any
from uuid import UUID

from node.api.topics.topology import Topic, TopologyApi
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.protocols.kafka.errors import DENIED, LEADERLESS, KafkaCode, KafkaRefused
from node.protocols.kafka.names import kafka_name, topic_name, topic_uuid
from node.protocols.kafka.routes import SUCCESS, CloseConnection, KafkaCall

CATCH_UP_S = 1.0
NAMES_MAX = 10_000  # A cluster has no more topics than this.
# Kafka treats a timeout of 0 as a request to return early, and still makes the change.
_TIMEOUT_MS_MIN = 5_000
_TIMEOUT_MS_MAX = 120_000
# In an administrative request, it is the controller that has no leader.
_ADMIN_CODES = dict.fromkeys(LEADERLESS, KafkaCode.REQUEST_TIMED_OUT)
_CLUSTER_DENIED = dict.fromkeys(DENIED, KafkaCode.CLUSTER_AUTHORIZATION_FAILED)

FAILURES = (KafkaRefused, RequestRefused)

_SECURITY_CODES = _CLUSTER_DENIED | {
    "USER_NOT_FOUND": KafkaCode.RESOURCE_NOT_FOUND,
    "BAD_NAME": KafkaCode.INVALID_REQUEST,
    "NO_LEADER": KafkaCode.REQUEST_TIMED_OUT,
}


async def find_topics(
    topology: TopologyApi,
    call: KafkaCall,
    names: Iterable[str],
    *,
    within_s: float = CATCH_UP_S,
    is_for_sending: bool = False,
) -> dict[str, Topic | RequestRefused]:
    """Returns each topic by its Kafka name, or why the caller cannot have it."""
    full_names: dict[str, str | RequestRefused] = {}
    for count, name in enumerate(names, 1):
        if count > NAMES_MAX:
            raise CloseConnection(f"the request names more than {NAMES_MAX} topics")
        try:
            full_names[name] = topic_name(name)
        except RequestRefused as refused:
            full_names[name] = refused.with_traceback(None)
        await pause_if_due()
    valid = [name for name in full_names.values() if isinstance(name, str)]
    topics = await topology.find_topics(
        valid, call.context, within_s=within_s, is_for_sending=is_for_sending
    )
    return {
        name: topics[full] if isinstance(full, str) else full for name, full in full_names.items()
    }


async def find_topic(topology: TopologyApi, call: KafkaCall, name: str) -> Topic:
    """Returns the topic of a Kafka name. Raises RequestRefused."""
    found = (await find_topics(topology, call, [name]))[name]
    if isinstance(found, RequestRefused):
        raise found
    return found


async def visible_topics(topology: TopologyApi, call: KafkaCall) -> dict[str, Topic]:
    """Returns the topics that the caller may describe, by Kafka name."""
    found = await topology.all_topics(call.context)
    # A consumer with a pattern would read the delayed messages early, and again when they are due.
    topics = (topic for topic in found if not topology.is_holding_queue(topic))
    return {name: topic for topic in topics if (name := kafka_name(topic.name)) is not None}


async def names_by_uuid(topology: TopologyApi, call: KafkaCall) -> dict[UUID, str]:
    topics = await visible_topics(topology, call)
    return {topic_uuid(topic.topic_id): name for name, topic in topics.items()}


async def outcomes[T](
    call: KafkaCall,
    items: Sequence[T],
    serve: Callable[[T], Awaitable[dict[str, Any] | None]],
    *,
    key: Callable[[T], Hashable],
    timeout_ms: int = 30_000,
) -> AsyncIterator[tuple[T, dict[str, Any]]]:
    """Serves the items in turn, and yields each with the fields of its result.

    Items with an equal `key` are refused together, as in Kafka.
    """
    limit_admin_time(call, timeout_ms)
    counts = Counter(map(key, items))

    async def serve_once(item: T) -> dict[str, Any] | None:
        if counts[key(item)] > 1:
            raise KafkaRefused(KafkaCode.INVALID_REQUEST, "the request names this twice")
        return await serve(item)

    for item in {key(item): item for item in items}.values():
        yield item, await outcome(call, serve_once, item)


def limit_admin_time(call: KafkaCall, timeout_ms: int) -> None:
    call.limit_time(min(max(timeout_ms, _TIMEOUT_MS_MIN), _TIMEOUT_MS_MAX))


async def outcome(
    call: KafkaCall, serve: Callable[..., Awaitable[dict[str, Any] | None]], *arguments: Any
) -> dict[str, Any]:
    """Serves one item of a request, and returns the fields of its result."""
    await asyncio.sleep(0)  # Many immediate refusals in a row would block the event loop.
    try:
        if not call.context.time_remaining():
            raise KafkaRefused(KafkaCode.REQUEST_TIMED_OUT, "the request ran out of time")
        return SUCCESS | (await serve(*arguments) or {})
    except FAILURES as why:
        return call.error(why, _ADMIN_CODES)


def cluster_failure(call: KafkaCall, refused: RequestRefused) -> dict[str, Any]:
    """Returns the error fields for the refusal of a request that needs a right on the cluster."""
    return call.error(refused, _ADMIN_CODES | _CLUSTER_DENIED)


def failure(call: KafkaCall, why: KafkaRefused | RequestRefused) -> dict[str, Any]:
    """Returns the error fields for a request that administers users, ACLs or quotas."""
    return call.error(why, _SECURITY_CODES)
