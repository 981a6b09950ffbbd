"""Reads the topics out of the metadata and assignments that Kafka consumers exchange.

Every version of both formats begins with a version number and the list of topics, so only that
prefix is read. As in Kafka, bytes that do not parse are passed on and name no topics.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress

from node.api.topics.groups import GROUP_TOPICS_MAX, GroupAssignment
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.names import topic_name

_HEAD = struct.Struct(">hi")
_SHORT = struct.Struct(">H")
_COUNT = struct.Struct(">I")


def subscribed_topics(metadata: Iterable[bytes]) -> tuple[str, ...]:
    """Returns the full names of the valid topics in the metadata of any protocol."""
    topics = {topic for data in metadata for topic, _ in _topics(data, has_partitions=False)}
    return tuple(sorted(topics))


def parse_assignment(data: bytes) -> GroupAssignment:
    assignment = GroupAssignment(data=data)
    for topic, partitions in _topics(data, has_partitions=True):
        assignment.topics.add(topic=topic, partitions=partitions)
    return assignment


def _topics(data: bytes, *, has_partitions: bool) -> Iterator[tuple[str, tuple[int, ...]]]:
    with suppress(struct.error):
        _, count = _HEAD.unpack_from(data)
        at = _HEAD.size
        # One topic above the limit suffices to refuse the member.
        for _ in range(min(count, GROUP_TOPICS_MAX + 1)):
            (size,) = _SHORT.unpack_from(data, at)
            (name,) = struct.unpack_from(f"{size}s", data, at + _SHORT.size)
            at += _SHORT.size + size
            partitions: tuple[int, ...] = ()
            if has_partitions:
                (length,) = _COUNT.unpack_from(data, at)
                partitions = struct.unpack_from(f">{length}i", data, at + _COUNT.size)
                at += _COUNT.size + 4 * length
            try:
                topic = topic_name(name.decode(errors="replace"))
            except RequestRefused:
                continue
            yield topic, partitions
