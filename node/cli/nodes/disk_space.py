"""Tells the operator what holds the space of a full disk, and which command frees it.

Everything here is silent while no disk is full or about to be, and no catch-up waits for space.
"""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from heapq import nlargest

from node.api.admin import space_holders
from node.api.admin.problems.storage import is_short_of_space
from node.base.rpc.readable_names import readable
from node.cli.framework import failures
from node.cli.framework.impacts import confirm_removal
from node.cli.framework.output import shown, shown_bytes
from node.cli.framework.session import change
from node.store.metadata.topics.model import INTERNAL_TOPICS, RETAINED_TOPIC, SESSION_QUEUE_PREFIX
from quorumq import Client, QuorumqError, methods
from quorumq.admin import PAGE_SIZE
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import LIST_ORDER_SIZE

_LARGEST_TOPICS = 3
_INQUIRY_S = 3.0  # for the requests whose answers are optional
_ADVICE = (
    "to free disk space, consume a backlog, run `quorumq queue purge NAME --namespace NAMESPACE`"
    " or lower a retention; see docs/operate/operations.md#a-full-disk"
)


async def space_warnings(client: Client, cluster: pb.GetClusterResponse) -> list[str]:
    """Says what holds the space of the disks that lack some, or soon will."""
    short_nodes = list(filter(is_short_of_space, cluster.nodes))
    if not short_nodes:
        return []
    warnings = [_pinned_warning(node) for node in short_nodes if node.disk_pinned_bytes]
    try:
        warnings += await _topic_warnings(client)
    except QuorumqError as error:
        return [*warnings, f"the sizes of queues and topics are unknown: {error.message}"]
    return [*warnings, *await _restore_warnings(client)]


def print_advice(cluster: pb.GetClusterResponse) -> None:
    """Follows the `space_warnings` on standard error, but is not one of them."""
    if any(map(is_short_of_space, cluster.nodes)):
        print(f"hint: {_ADVICE}", file=sys.stderr)


async def warn_of_obstacles(client: Client, topic: str) -> None:
    """Follows a topic's purge or new retention. If space is short, it says what these cannot
    remove."""
    with suppress(QuorumqError, TimeoutError):  # The change itself has succeeded.
        async with asyncio.timeout(_INQUIRY_S):
            if await _check_space(client):
                _warn(await _obstacles_of(client, topic))


async def warn_of_held_space(
    client: Client, told: Sequence[str], find_topic: Callable[[], Awaitable[str]]
) -> None:
    """Follows the purge of a queue or subscription, whose response has the warnings `told`.

    A response has none if the disks are only about to be full. The topic is then examined from
    here.
    """
    _warn(told)
    with suppress(QuorumqError, TimeoutError):  # The purge itself has succeeded.
        async with asyncio.timeout(_INQUIRY_S):
            if await _check_space(client) and not told and (topic := await find_topic()):
                _warn(await _obstacles_of(client, topic))
                described = await client.admin.describe_topic(topic)
                if any(one.stored_bytes > one.remote_bytes for one in described.partitions):
                    _warn(space_holders.retention(described.topic))


async def warn_of_holders(client: Client, topic: str) -> None:
    """Follows the cancellation of single records. If space is short, it says what keeps them."""
    with suppress(QuorumqError, TimeoutError):  # The cancellation itself has succeeded.
        async with asyncio.timeout(_INQUIRY_S):
            if await _check_space(client):
                info = (await client.admin.describe_topic(topic)).topic
                statistics = await client.admin.get_statistics(topic, max_items=PAGE_SIZE)
                for figures in statistics.topics:
                    _warn(space_holders.holders(info, figures, statistics.subscriptions))


def discard_waiting_dead_letters(topic: str, subscription: str, label: str, *, yes: bool) -> int:
    """Asks first. Returns their number, and prints warnings about the space that remains in use."""
    request = pb.CancelRecordsRequest(
        topic=topic, subscription=subscription, waiting_dead_letters=True
    )
    question = f"Discard the waiting dead letters of {label}?"
    request.consent = confirm_removal(yes, "purging dead letters", question, cancel_records=request)
    response = change(lambda client: client.admin._call(methods.CANCEL_RECORDS, request))
    _warn(response.warnings)
    return response.discarded_dead_letters


async def _check_space(client: Client) -> bool:
    """Returns whether a node is short of space, and warns if it cannot free what is deleted."""
    short_nodes = list(filter(is_short_of_space, (await client.admin.get_cluster()).nodes))
    _warn(_pinned_warning(node) for node in short_nodes if node.disk_pinned_bytes)
    return bool(short_nodes)


async def _obstacles_of(client: Client, topic: str) -> list[str]:
    statistics = await client.admin.get_statistics(topic, max_items=PAGE_SIZE)
    return [
        obstacle
        for figures in statistics.topics
        for obstacle in space_holders.obstacles(figures, statistics.subscriptions)
    ]


def _warn(texts: Iterable[str]) -> None:
    for text in texts:
        failures.warn(shown(text))


def _pinned_warning(node: pb.NodeInfo) -> str:
    return (
        f"node {node.node_id} keeps {shown_bytes(node.disk_pinned_bytes)} of deleted data until a"
        " backup, a mirror or a catch-up has copied it. To free it sooner, interrupt"
        " `quorumq backup create`, or run `quorumq mirror pause NAME` on the standby"
    )


async def _topic_warnings(client: Client) -> list[str]:
    """Describes the largest topics. Raises QuorumqError."""
    statistics = await client.admin.get_statistics(max_items=PAGE_SIZE)
    totals = statistics.totals
    names = {one.name for one in _largest(statistics.topics)}
    if totals.topics > len(statistics.topics):
        ranked = await client.admin.list_topics(order=LIST_ORDER_SIZE, limit=_LARGEST_TOPICS)
        names.update(one.name for one in ranked)
    if not names:
        return []
    details = await client.admin.get_statistics(*sorted(names), max_items=PAGE_SIZE)
    largest = _largest(details.topics)
    warnings = []
    for topic in largest:
        size = shown_bytes(space_holders.local_bytes(topic))
        subscriptions = [one for one in details.subscriptions if one.topic == topic.name]
        warnings.append(f"{_shown(topic.name)} holds {size} of disk space")
        warnings += map(shown, space_holders.obstacles(topic, subscriptions))
        with suppress(QuorumqError):  # It may have been deleted meanwhile.
            described = await client.admin.describe_topic(topic.name)
            warnings += map(shown, _remedies(described.topic, subscriptions))
    named_bytes = sum(map(space_holders.local_bytes, largest))
    other_bytes = totals.stored_bytes - totals.remote_bytes - named_bytes
    if other_bytes > named_bytes or totals.topics > len(statistics.topics):
        warnings.append(
            f"there are {totals.topics - len(largest):,} other topics, queues and MQTT sessions;"
            " `quorumq topic list --sort size` lists the largest"
        )
    return warnings


def _largest(topics: Sequence[pb.TopicStatistics]) -> list[pb.TopicStatistics]:
    return nlargest(
        _LARGEST_TOPICS, filter(space_holders.local_bytes, topics), key=space_holders.local_bytes
    )


def _remedies(
    topic: pb.TopicInfo, subscriptions: Sequence[pb.SubscriptionStatistics]
) -> Iterator[str]:
    """Yields the commands that free the space of this kind of topic."""
    name = _shown(topic.name)
    namespace, _, short_name = name.partition("/")
    if topic.read_only_reason:
        yield (
            f"{_shown(topic.read_only_reason)}, so retention and purges do not apply. Enlarge the"
            " disks, or delete a standby's copies with `quorumq mirror delete NAME --delete-topics`"
            f" and a set-aside one with `quorumq topic delete {shlex.quote(topic.name)}`"
        )
        return
    if short_name.startswith(SESSION_QUEUE_PREFIX):
        client_id = shlex.quote(short_name.removeprefix(SESSION_QUEUE_PREFIX))
        yield (
            f"{name} is the backlog of an MQTT session;"
            f" `quorumq mqtt delete-session {client_id} --namespace {namespace}` deletes it"
        )
        return
    if short_name == RETAINED_TOPIC:
        yield (
            f"{name} has the retained MQTT messages;"
            f" `quorumq mqtt delete-retained FILTER --namespace {namespace}` deletes some"
        )
    yield from space_holders.backlogs(topic.config, subscriptions)
    if short_name != RETAINED_TOPIC and topic.name not in INTERNAL_TOPICS:
        yield from space_holders.retention(topic)


async def _restore_warnings(client: Client) -> list[str]:
    """Names the hidden topics of a restore, which no statistics include."""
    # These modules take long to load, and the other commands rarely need them.
    from node.cli.backup.calls import BackupCalls
    from node.cli.backup.upload import unfinished_topics

    with suppress(QuorumqError, TimeoutError):  # The caller may lack the right to see them.
        async with asyncio.timeout(_INQUIRY_S):
            hidden = await unfinished_topics(BackupCalls(client))
        if hidden.names:
            return [
                f"an unfinished restore holds disk space in hidden topics such as"
                f" {_shown(hidden.names[0])}; `quorumq backup abort` discards them"
            ]
    return []


def _shown(text: str) -> str:
    return shown(readable(text))
