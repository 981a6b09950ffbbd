"""Fetches and acknowledges as a member of a share group, in the wire format."""

import asyncio
from typing import NamedTuple

from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.messages.shares import ShareAcknowledgeRequest, ShareFetchRequest
from node.protocols.kafka.names import topic_uuid
from tests.fuzz.kafka import read_back
from tests.simulation.kafka.records import TOPIC

GROUP = "workers"
GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)


class Acquired(NamedTuple):
    topic: str
    partition: int
    offset: int
    delivery_count: int
    value: bytes


class ShareMember:
    """Holds one session. `errors` and `outcomes` describe the last response: the failed fetches
    and the results of acknowledgements, by topic and partition."""

    def __init__(self, cluster, client, name="a", *, group=GROUP, topics=(TOPIC,)):
        self.cluster, self.client, self.name, self.group = cluster, client, name, group
        self.topics, self.epoch, self.version = topics, 0, 2
        self.ids, self.errors, self.outcomes = {}, {}, {}

    def _partitions(self):
        for name in self.topics:
            known = (one.catalog.topic_by_name(f"default/{name}") for one in self.cluster.brokers())
            for topic in filter(None, known):
                self.ids.setdefault(name, topic_uuid(topic.topic_id))
                yield from ((name, number) for number in range(topic.partitions))

    async def _call(self, kind, batches, epoch, **fields):
        """`batches` has the first offset, the last offset and the types, by partition."""
        topic_kind = kind.fields["topics"].data_class
        partition_kind = topic_kind.fields["partitions"].data_class
        batch_kind = partition_kind.fields["acknowledgement_batches"].data_class
        topics = {}
        for (name, number), some in batches.items():
            encoded = [batch_kind(*batch[:2], list(batch[2:])) for batch in some]
            topics.setdefault(self.ids[name], []).append(partition_kind(number, encoded))
        fields.setdefault("is_renew_ack", any(RENEW in b[2:] for s in batches.values() for b in s))
        request = kind(
            group_id=self.group,
            member_id=self.name,
            share_session_epoch=self.epoch if epoch is None else epoch,
            topics=[topic_kind(*topic) for topic in topics.items()],
            **fields,
        )
        self.response = response = await self.client.call(request, self.version)
        if not response.error_code:
            self.epoch = request.share_session_epoch + 1
        names = {topic_id: name for name, topic_id in self.ids.items()}
        return {
            (names[topic.topic_id], one.partition_index): one
            for topic in response.responses
            for one in topic.partitions
        }

    async def fetch(self, *acks, acks_by_partition=None, epoch=None, **fields):
        """Returns the Acquired records, or the name of the request's error. `acks` are batches of
        the first partition."""
        batches = dict.fromkeys(self._partitions(), ()) | self._acks(acks, acks_by_partition)
        defaults = {"max_wait_ms": 500, "min_bytes": 1, "max_records": 500, "batch_size": 500}
        rows = await self._call(ShareFetchRequest, batches, epoch, **defaults | fields)
        self.errors = {at: _name(row.error_code) for at, row in rows.items() if row.error_code}
        self.outcomes = {
            at: _name(row.acknowledge_error_code) for at, row in rows.items() if batches.get(at)
        }
        if self.response.error_code:
            return _name(self.response.error_code)
        return [one for at, row in rows.items() for one in _acquired(at, row)]

    async def counts(self, *acks, **fields):
        """Works like `fetch`, but returns the delivery counts by offset."""
        found = await self.fetch(*acks, **fields)
        return found if isinstance(found, str) else {r.offset: r.delivery_count for r in found}

    async def acknowledge(self, *acks, acks_by_partition=None, epoch=None, **fields):
        """Returns NONE, or the name of the first error."""
        batches = self._acks(acks, acks_by_partition)
        rows = await self._call(ShareAcknowledgeRequest, batches, epoch, **fields)
        self.outcomes = {at: _name(row.error_code) for at, row in rows.items()}
        codes = [self.response.error_code, *(row.error_code for row in rows.values())]
        return _name(next(filter(None, codes), 0))

    def _acks(self, acks, by_partition):
        return {(self.topics[0], 0): acks} if acks else by_partition or {}

    async def collect(self, count, **fields):
        """Fetches and accepts until it has this many records."""
        received, acks = [], {}
        async with asyncio.timeout(60):
            while len(received) < count:
                found = await self.fetch(acks_by_partition=acks, **fields)
                assert set(self.outcomes.values()) <= {"NONE"}
                received, acks = received + found, batches_of(dict.fromkeys(found, ACCEPT))
        assert await self.acknowledge(acks_by_partition=acks) == "NONE"
        return received


def batches_of(types):
    """Takes the acknowledge types of Acquired records."""
    batches = {}
    for one in sorted(types):
        batches.setdefault(one[:2], []).append((one.offset, one.offset, types[one]))
    return batches


def _name(code):
    return KafkaCode(code).name


def _acquired(place, row):
    records = read_back(bytes(row.records))
    counts = {
        offset: run.delivery_count
        for run in row.acquired_records
        for offset in range(run.first_offset, run.last_offset + 1)
    }
    assert list(records) == list(counts) == sorted(counts), "clients need ascending offsets"
    return [Acquired(*place, n, count, records[n][2]) for n, count in counts.items()]
