"""Finds the partitions of keys in a topic that Kafka clients may have filled."""

from __future__ import annotations

from node.base.key_hash_text import unknown_hash_text
from quorumq import Client, methods
from quorumq.errors import from_message
from quorumq.partitioner import KAFKA_PARTITIONERS
from quorumq.v1 import admin_pb2 as pb


async def with_chosen_hash(
    client: Client, topic: str, source: pb.KeyHash = pb.KEY_HASH_UNSPECIFIED
) -> pb.TopicMetadata:
    """Returns a topic's metadata with the `key_hash` that is set, or that fits its stored keys.

    `source` is the hash of the topic from which records are copied.
    """
    request = pb.GetMetadataRequest(topics=[topic], choose_key_hash=True, source_key_hash=source)
    (metadata,) = (await client.admin._call(methods.GET_METADATA, request)).topics
    if metadata.HasField("error"):
        raise from_message(metadata.error)
    return metadata


class KeyPartitions:
    """Asks for the hash when the first key is sent, and again for each other source hash."""

    def __init__(self, client: Client, topic: str) -> None:
        self._client = client
        self._topic = topic
        self._chosen: dict[pb.KeyHash, pb.TopicMetadata] = {}

    async def partition_of(
        self, key: bytes, source: pb.KeyHash = pb.KEY_HASH_UNSPECIFIED
    ) -> int | None:
        """Returns None if the producer's own choice is right. Raises ValueError."""
        if (chosen := self._chosen.get(source)) is None:
            chosen = self._chosen[source] = await self._choose(source)
        partitioner = KAFKA_PARTITIONERS.get(chosen.key_hash)
        return None if partitioner is None else partitioner(key, chosen.partition_count)

    async def _choose(self, source: pb.KeyHash) -> pb.TopicMetadata:
        (described,) = (await self._client.admin.metadata(self._topic)).topics
        if described.key_hash:  # The producer obeys the setting, also after a change.
            return pb.TopicMetadata()
        chosen = await with_chosen_hash(self._client, self._topic, source)
        if chosen.key_hash == pb.KEY_HASH_UNKNOWN:
            text = unknown_hash_text(self._topic)
            raise ValueError(f"{text} with --partition or --keep-partitions")
        return chosen
