"""Chooses the hash for the keys of a topic that does not set `key_hash`.

Kafka clients choose partitions themselves, and do not say by which hash. A tombstone that is sent
with another hash reaches a partition that does not hold its key, and deletes nothing. A node
therefore compares the latest keys of the partitions with each known hash, for the client libraries,
transactions, the command line and the HTTP API.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from google.protobuf.empty_pb2 import Empty

from node.base.records.batches import records_of
from node.base.records.kafka_batches import KAFKA_ENCODED
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.key_hashes import has_owned
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import is_created_by_kafka, settings_of
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_features
from node.v1.stored_keys_pb2 import KeySample
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.records_pb2 import Record

# These limit the sample of one partition.
_KEYS_MAX = 32
_RECORDS_MAX = 500
_BYTES_MAX = 1 << 20

_PARTITIONS_AT_ONCE = 16
_SAMPLE_TIMEOUT_S = 3.0
# Keys that a program has placed by a rule of its own can fit a hash by chance. A sample is
# *conclusive* if the odds against that are at least this high.
_ODDS_MIN = 1_000
_CONCLUSIVE_KEPT_S = 10.0
_INCONCLUSIVE_KEPT_S = 1.0
_KEPT_MAX = 1_000


class _Fit(NamedTuple):
    """Lists the hashes that fit all sampled keys of a topic, the most likely one first."""

    hashes: list[pb.KeyHash]
    is_from_kafka: bool
    is_conclusive: bool


class _KeptFit(NamedTuple):
    fit: _Fit
    until: float


class StoredKeys:
    """Samples keys at the partition leaders."""

    def __init__(self, router: PartitionRouter) -> None:
        self._router = router
        self._sample = router.offer("partition.sample_keys", _sample_here)
        # Every HTTP request needs the result. The keys are a topic's number and epoch.
        self._kept: dict[tuple[int, int], _KeptFit] = {}

    async def choose_hash(self, name: str, source: pb.KeyHash, deadline: Deadline) -> pb.KeyHash:
        """Implements `GetMetadataRequest.choose_key_hash`. Raises RequestRefused."""
        topic = await self._router.topic(name, None, deadline)
        if key_hash := settings_of(topic).key_hash:
            return key_hash
        if topic.partitions == 1:
            return pb.KEY_HASH_QUORUMQ
        fit = await self._recent_fit(topic, deadline)
        if not fit.hashes:
            return pb.KEY_HASH_UNKNOWN if fit.is_from_kafka else pb.KEY_HASH_QUORUMQ
        if source in fit.hashes and fit.is_from_kafka:
            return source
        if source not in (pb.KEY_HASH_UNSPECIFIED, *fit.hashes[:1]) and not fit.is_conclusive:
            # Nothing tells whether the topic's other writers will use the hash of the source.
            is_default = source == pb.KEY_HASH_QUORUMQ or (
                source == pb.KEY_HASH_CRC32 and not topic.slot_map
            )
            if not is_default:
                return pb.KEY_HASH_UNKNOWN
        return fit.hashes[0] if fit.is_from_kafka or fit.is_conclusive else pb.KEY_HASH_QUORUMQ

    async def _recent_fit(self, topic: Topic, deadline: Deadline) -> _Fit:
        loop = asyncio.get_running_loop()
        version = topic.number, topic.partition_epoch
        if (kept := self._kept.get(version)) is not None and loop.time() < kept.until:
            return kept.fit
        fit = await _fit_of(topic, await self._samples(topic, deadline))
        if len(self._kept) >= _KEPT_MAX:
            self._kept.clear()
        kept_s = _CONCLUSIVE_KEPT_S if fit.is_conclusive else _INCONCLUSIVE_KEPT_S
        self._kept[version] = _KeptFit(fit, loop.time() + kept_s)
        return fit

    async def _samples(self, topic: Topic, deadline: Deadline) -> dict[int, KeySample]:
        """Returns samples by partition. An unavailable partition must not stop the writers of the
        others, so it is waited for only in a topic of Kafka in which no other has a key, or if no
        partition has answered."""
        samples: dict[int, KeySample] = {}
        unanswered: list[int] = []
        for first in range(0, topic.partitions, _PARTITIONS_AT_ONCE):
            partitions = range(first, min(first + _PARTITIONS_AT_ONCE, topic.partitions))
            led = [one for one in partitions if not self._router.lacks_leader(topic, one)]
            unanswered += [one for one in partitions if one not in led]
            soon = Deadline(min(_SAMPLE_TIMEOUT_S, deadline.left_s() / 2))
            group_ids = [topic.group_ids[partition] for partition in led]
            answers = await self._router.ask_all(group_ids, self._sample, Empty(), soon)
            for partition, answer in zip(led, answers, strict=True):
                if isinstance(answer, RequestRefused):
                    unanswered.append(partition)
                elif answer.keys:
                    samples[partition] = answer
            if sum(len(sample.keys) for sample in samples.values()) >= _KEYS_MAX:
                break
        if not _is_kafka_topic(topic):
            unanswered = unanswered[:1] if len(unanswered) == topic.partitions else []
        for partition in unanswered:
            if samples:
                break
            group_id = topic.group_ids[partition]
            sample = await self._router.ask(group_id, self._sample, Empty(), deadline)
            if sample.keys:
                samples[partition] = sample
        return samples


def _is_kafka_topic(topic: Topic) -> bool:
    return is_created_by_kafka(pb.TopicConfig.FromString(topic.settings))


async def _fit_of(topic: Topic, samples: dict[int, KeySample]) -> _Fit:
    has_kafka_keys = any(sample.is_from_kafka for sample in samples.values())
    hashes = [pb.KEY_HASH_QUORUMQ, pb.KEY_HASH_CRC32, pb.KEY_HASH_MURMUR2]
    if topic.slot_map and has_kafka_keys:
        # The first two agree on keys from before a growth, but no Kafka client has a slot map.
        hashes = [pb.KEY_HASH_CRC32, pb.KEY_HASH_MURMUR2, pb.KEY_HASH_QUORUMQ]
    keys = 0
    for partition, sample in samples.items():
        for key in sample.keys:
            hashes = [one for one in hashes if has_owned(topic, partition, key, one)]
            keys += 1
            await pause_if_due()
    if has_kafka_keys and {pb.KEY_HASH_CRC32, pb.KEY_HASH_MURMUR2} <= set(hashes):
        # The keys are too few, or all from the time when the topic had one partition.
        return _Fit([], is_from_kafka=True, is_conclusive=False)
    is_from_kafka = has_kafka_keys or _is_kafka_topic(topic)
    return _Fit(hashes, is_from_kafka, is_conclusive=topic.partitions**keys >= _ODDS_MIN)


async def _sample_here(local: LocalReplica, _request: Empty) -> KeySample:
    """Reads the partition's batches from the last one backwards."""
    await local.group.read_index()
    store = local.store
    fetcher = Fetcher()
    keys: dict[bytes, None] = {}
    is_from_kafka = False
    records_left = _RECORDS_MAX
    bytes_left = _BYTES_MAX
    end = store.machine.visible_end
    while len(keys) < _KEYS_MAX and records_left > 0 and bytes_left > 0:
        last = store.machine.last_stored_before(end)
        if last is None or (row := await fetcher.read(store.find, last)) is None:
            break
        bodies = records_of(await fetcher.read(store.batch, row))
        end = max(row.base_offset, store.machine.first_offset)
        for offset in range(last, end - 1, -1)[:records_left]:
            body = bodies[offset - row.base_offset]
            records_left -= 1
            bytes_left -= len(body)
            # librdkafka sends an empty key to a random partition.
            if store.machine.stored_bits(offset, 1) and (key := Record.FromString(body).key):
                keys[key] = None
                is_from_kafka |= bool(row_features(row) & KAFKA_ENCODED)
            if len(keys) >= _KEYS_MAX or bytes_left <= 0:
                break
        await pause_if_due()
    return KeySample(keys=keys, is_from_kafka=is_from_kafka)
