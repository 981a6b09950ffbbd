"""Reads the topics out of the metadata and assignments that Kafka consumers exchange.

Later versions of both formats only add fields, so a prefix is read. As in Kafka, bytes that do not
parse are passed on and name no topics.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress

from node.api.topics.groups import GROUP_TOPICS_MAX, GroupAssignment
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.names import kafka_name, topic_name

_VERSION = struct.Struct(">h")
_SHORT = struct.Struct(">H")
_COUNT = struct.Struct(">i")
_OWNED_PER_TOPIC_MAX = 1_024


def subscribed_topics(metadata: Iterable[bytes]) -> tuple[str, ...]:
    """Returns the full names of the valid topics in the metadata of any protocol."""
    topics: set[str] = set()
    for reader in map(_Reader, metadata):
        with suppress(struct.error):
            reader.number(_VERSION)
            topics.update(topic for topic, _ in reader.topics(has_partitions=False))
    return tuple(sorted(topics))


def owned_partitions(metadata: bytes) -> dict[str, frozenset[int]]:
    """Returns what a member still reads. Its metadata has that from version 1 on."""
    reader = _Reader(metadata)
    with suppress(struct.error):
        if reader.number(_VERSION) >= 1:
            list(reader.topics(has_partitions=False))
            reader.skip_user_data()
            # The cut bounds the work. No topic has that many partitions.
            owned = reader.topics(has_partitions=True)
            return {name: frozenset(found[:_OWNED_PER_TOPIC_MAX]) for name, found in owned}
    return {}


def parse_assignment(data: bytes) -> GroupAssignment:
    assignment, reader = GroupAssignment(data=data), _Reader(data)
    with suppress(struct.error):
        reader.number(_VERSION)
        for topic, partitions in reader.topics(has_partitions=True):
            assignment.topics.add(topic=topic, partitions=partitions)
        assignment.has_user_data = reader.skip_user_data() > 0
    return assignment


def encode_assignment(partitions: Mapping[str, frozenset[int]]) -> bytes:
    """Uses version 0, which every client reads, and no user data."""
    parts = [_VERSION.pack(0), _COUNT.pack(len(partitions))]
    for topic, numbers in sorted(partitions.items()):
        name = (kafka_name(topic) or topic).encode()
        parts += (_SHORT.pack(len(name)), name, _COUNT.pack(len(numbers)))
        parts.append(struct.pack(f">{len(numbers)}i", *sorted(numbers)))
    return b"".join((*parts, _COUNT.pack(-1)))


class _Reader:
    """Raises struct.error at bytes that do not parse."""

    def __init__(self, data: bytes) -> None:
        self._data, self._at = data, 0

    def number(self, layout: struct.Struct) -> int:
        value: int = layout.unpack_from(self._data, self._at)[0]
        self._at += layout.size
        return value

    def skip_user_data(self) -> int:
        size = max(0, self.number(_COUNT))
        self._at += size
        return size

    def topics(self, *, has_partitions: bool) -> Iterator[tuple[str, tuple[int, ...]]]:
        # One topic above the limit suffices to refuse the member.
        for _ in range(min(self.number(_COUNT), GROUP_TOPICS_MAX + 1)):
            size = self.number(_SHORT)
            (name,) = struct.unpack_from(f"{size}s", self._data, self._at)
            self._at += size
            partitions: tuple[int, ...] = ()
            if has_partitions:
                length = self.number(_COUNT)
                partitions = struct.unpack_from(f">{length}i", self._data, self._at)
                self._at += 4 * length
            try:
                topic = topic_name(name.decode(errors="replace"))
            except RequestRefused:
                continue
            yield topic, partitions
