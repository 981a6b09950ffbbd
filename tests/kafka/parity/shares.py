"""Scenarios of share sessions, acquired records and acknowledgements."""

from __future__ import annotations

from functools import partial
from itertools import groupby
from random import Random
from typing import Any

from confluent_kafka import AcknowledgeType, ShareConsumer

from node.protocols.kafka.errors import KafkaCode
from tests.kafka.parity.batches import numbered, records_in
from tests.kafka.parity.group_admin import ProbedShareGroup
from tests.kafka.parity.groups import ProbedMember
from tests.kafka.parity.probe import BrokerProbe, Observations
from tests.kafka.waiting import until

GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
_GROUP = 32
_ATTEMPTS = 5  # the default of both brokers
_RECORD_LIMIT = {"share_acquire_mode": 1}
_NOTHING = dict.fromkeys(("max_wait_ms", "min_bytes", "max_bytes", "max_records"), 0)


def _name(code: int) -> str:
    return KafkaCode(code).name


def begin_group(probe: BrokerProbe, **configs: object) -> None:
    """Creates the topic, and waits until the group has been assigned its partition."""
    probe.create()
    changes = [
        {"name": name.replace("_", "."), "value": str(value), "config_operation": 0}
        for name, value in {"share_auto_offset_reset": "earliest", **configs}.items()
    ]
    resources = [{"resource_type": _GROUP, "resource_name": probe.name, "configs": changes}]
    assert not probe.call("IncrementalAlterConfigs", 1, resources=resources).responses[0].error_code
    coordinator, epoch = ProbedMember(probe).connection, 0

    def is_assigned() -> bool:
        nonlocal epoch
        fields = {"group_id": probe.name, "member_id": "a", "member_epoch": epoch}
        beat = coordinator.call(
            "ShareGroupHeartbeat", 1, subscribed_topic_names=[probe.name], **fields
        )
        epoch = beat.member_epoch
        return bool(beat.assignment and beat.assignment.topic_partitions)

    until(is_assigned)


class _Session:
    """Takes acknowledgements as tuples of the first offset, the last offset and the types."""

    def __init__(self, probe: BrokerProbe, member: str, version: int = 2) -> None:
        self.connection, self.version, self.epoch = probe.connect(), version, 0
        self.ids = {"group_id": probe.name, "member_id": member}
        self.topic_id = probe.metadata(probe.name).topics[0].topic_id

    def _call(self, api: str, acks: tuple[tuple[int, ...], ...], **fields: Any) -> Any:
        batches = [
            {"first_offset": first, "last_offset": last, "acknowledge_types": types}
            for first, last, *types in acks
        ]
        partitions = [{"partition_index": 0, "acknowledgement_batches": batches}]
        topics = [{"topic_id": self.topic_id, "partitions": partitions}]
        fields = {"share_session_epoch": self.epoch, "topics": topics} | self.ids | fields
        response = self.connection.call(api, self.version, **fields)
        if not response.error_code:
            self.epoch = fields["share_session_epoch"] + 1
        return response

    def fetch(self, *acks: tuple[int, ...], **fields: Any) -> Any:
        """Returns an error, or the delivery counts by offset."""
        limits = {"max_wait_ms": 300, "min_bytes": 1, "max_records": 500, "batch_size": 500}
        response = self._call("ShareFetch", acks, **limits | fields)
        rows = [one for topic in response.responses for one in topic.partitions]
        codes = [code for one in rows for code in (one.acknowledge_error_code, one.error_code)]
        if code := next(filter(None, (response.error_code, *codes)), 0):
            return _name(code)
        counts = {
            offset: run.delivery_count
            for one in rows
            for run in one.acquired_records
            for offset in range(run.first_offset, run.last_offset + 1)
        }
        assert counts.keys() <= {one.offset for row in rows for one in records_in(row.records)}
        self.lock_ms = response.acquisition_lock_timeout_ms
        return counts

    def receive(self, **fields: Any) -> dict[int, int]:
        """Fetches until it has records, since a broker may answer early without any."""
        return until(partial(self.fetch, **fields), lambda found: found and type(found) is dict)

    def gather(self, count: int, **fields: Any) -> dict[int, int]:
        """Either broker may return fewer records than it has, and in any order."""
        found: dict[int, int] = {}
        while len(found) < count:
            found |= self.receive(**fields)
        return found

    def acknowledge(self, *acks: tuple[int, ...], **fields: Any) -> str:
        response = self._call("ShareAcknowledge", acks, **fields)
        return _name(response.error_code or response.responses[0].partitions[0].error_code)


def share_sessions(probe: BrokerProbe) -> Observations:
    begin_group(probe)
    probe.produce(numbered(3))
    a, b = _Session(probe, "a"), _Session(probe, "b", version=1)
    yield "no session", a.fetch(share_session_epoch=1)
    yield "close no session", a.fetch(share_session_epoch=-1)
    yield "acknowledge without a session", a.acknowledge(share_session_epoch=1)
    yield "open by acknowledging", a.acknowledge()
    yield "open with acknowledgements", a.fetch((0, 0, ACCEPT))
    yield "no member", a.fetch(member_id="")
    yield "no group", a.fetch(group_id=None)
    yield "first", (a.receive(), a.lock_ms)
    yield "wrong epoch", a.fetch(share_session_epoch=99)
    yield "wrong epoch of an acknowledgement", a.acknowledge(share_session_epoch=99)
    yield "open again", a.fetch(share_session_epoch=0)
    yield "accept in the new session", a.acknowledge((0, 0, ACCEPT))
    yield "close", a.acknowledge((1, 1, ACCEPT), share_session_epoch=-1)
    yield "after the close", a.fetch(share_session_epoch=1)
    yield "released by the close", b.receive()
    b.connection.__exit__(None, None, None)
    yield "released by a disconnection", a.receive()


def share_acknowledgements(probe: BrokerProbe) -> Observations:
    begin_group(probe)
    probe.produce(numbered(8))
    a, b = _Session(probe, "a"), _Session(probe, "b")
    yield "first", (a.receive(), b.fetch())
    yield "of another member", b.acknowledge((0, 0, ACCEPT))
    yield "reversed", a.acknowledge((1, 0, ACCEPT))
    yield "descending", a.acknowledge((2, 2, ACCEPT), (0, 0, ACCEPT))
    yield "too few types", a.acknowledge((0, 2, ACCEPT, ACCEPT))
    yield "no types", a.acknowledge((0, 0))
    yield "unknown type", a.acknowledge((0, 0, 5))
    yield "unannounced renewal", a.acknowledge((0, 0, RENEW))
    yield "renewal", a.acknowledge((0, 0, RENEW), is_renew_ack=True)
    yield "renewal that fetches", a.fetch((0, 0, RENEW), is_renew_ack=True)
    yield "renewal in a fetch", a.fetch((0, 0, RENEW), is_renew_ack=True, **_NOTHING)
    yield "each type", a.acknowledge((1, 4, ACCEPT, RELEASE, REJECT, GAP))
    yield "released", b.receive()
    yield "twice", a.acknowledge((1, 1, ACCEPT))
    yield "partly held", a.acknowledge((0, 0, ACCEPT), (2, 2, ACCEPT))
    yield "still held", a.acknowledge((0, 0, ACCEPT))
    yield "before the start", a.acknowledge((0, 0, ACCEPT))
    yield "never delivered", a.acknowledge((20, 20, ACCEPT))


def share_limits(probe: BrokerProbe) -> Observations:
    begin_group(probe, share_delivery_count_limit=3, share_record_lock_duration_ms=2_000)
    for _ in range(3):
        probe.produce(numbered(4))
    a, b = _Session(probe, "a"), _Session(probe, "b")
    yield "whole batches", (a.receive(max_records=5), a.lock_ms)
    yield "record limit", a.receive(max_records=3, **_RECORD_LIMIT)
    yield "rest", a.receive()
    yield "accept", a.acknowledge((2, 11, ACCEPT))
    yield "expired", b.gather(2)
    yield "late", a.acknowledge((0, 0, ACCEPT))
    yield "release", b.acknowledge((0, 1, RELEASE))
    for offset in range(2):
        yield f"last attempt of {offset}", b.receive()
        yield f"last release of {offset}", b.acknowledge((offset, offset, RELEASE))
    yield "dropped", b.fetch()


def _fail_records(probe: BrokerProbe, decisions: dict[int, AcknowledgeType]) -> object:
    """Consumes with librdkafka until each offset is finished. Returns their delivery counts."""
    counts: dict[int, list[int]] = {}
    unfinished = set(decisions)
    settings = {"bootstrap.servers": probe.address, "group.id": probe.name}

    def poll() -> bool:
        for message in consumer.poll(0.1):
            offset = message.offset()
            counts.setdefault(offset, []).append(message.delivery_count())
            consumer.acknowledge(message, decisions[offset])
            if decisions[offset] != AcknowledgeType.RELEASE or len(counts[offset]) == _ATTEMPTS:
                unfinished.discard(offset)
        assert not any(consumer.commit_sync().values())
        return not unfinished

    with ShareConsumer(settings | {"share.acknowledgement.mode": "explicit"}) as consumer:
        consumer.subscribe([probe.name])
        until(poll)
    return counts


def share_failures(probe: BrokerProbe) -> Observations:
    """quorumq keeps a record after its fifth release, which no Kafka client may notice."""
    begin_group(probe)
    group = ProbedShareGroup(probe)
    group.beat(-1, "a")

    def lag() -> object:
        """The start offset is left out, because Kafka can report an outdated one."""
        _, (partition,) = group.offsets(0)
        return partition[-1]

    probe.produce(numbered(3))
    decisions = [AcknowledgeType.RELEASE, AcknowledgeType.REJECT, AcknowledgeType.ACCEPT]
    yield "deliveries", _fail_records(probe, dict(enumerate(decisions)))
    yield "no lag", until(lambda: lag() == 0)
    probe.produce(numbered(1))
    yield "only the next record", _fail_records(probe, {3: AcknowledgeType.ACCEPT})
    yield "rewind", until(partial(group.alter, {0: 0}), ["NONE"].__eq__)
    yield "rewound", group.offsets(0)
    yield "again", _fail_records(probe, dict(enumerate([*decisions, AcknowledgeType.RELEASE])))
    yield "delete records", probe.delete_records(2)
    yield "no lag at the end", until(lambda: lag() == 0)
    yield "delete offsets", until(group.delete_offsets, ["NONE", "NONE"].__eq__)
    yield "delete the group", group.delete()


def _random_shares(probe: BrokerProbe, seed: int) -> Observations:
    """No record reaches half of the delivery limit, from where Kafka makes responses smaller."""
    begin_group(probe, share_delivery_count_limit=10)
    random, members = Random(seed), [_Session(probe, name) for name in "abc"]
    held: dict[_Session, dict[int, int]] = {one: {} for one in members}
    available = 0
    for step in range(60):
        member, action = random.choice(members), random.random()
        if action < 0.2:
            available += (count := random.randint(1, 6))
            yield f"{step}: produce", probe.produce(numbered(count))
        elif action < 0.55 and available:
            found = member.gather(available, share_acquire_mode=step % 2)
            held[member] |= found
            available = 0
            yield f"{step}: fetch", found
        elif own := held[member]:
            offsets = sorted(random.sample(sorted(own), random.randint(1, len(own))))
            types = {
                n: random.choice([ACCEPT, REJECT, RENEW, RELEASE if own[n] < 4 else GAP])
                for n in offsets
            }
            runs = [[n for _, n in run] for _, run in groupby(enumerate(offsets), _distance)]
            acks = [(run[0], run[-1], *map(types.get, run)) for run in runs]
            outcome = member.acknowledge(*acks, is_renew_ack=RENEW in types.values())
            yield f"{step}: acknowledge", outcome
            available += list(types.values()).count(RELEASE)
            held[member] = {n: count for n, count in own.items() if types.get(n, RENEW) == RENEW}
        elif member.epoch and (others := [n for some in held.values() for n in some]):
            offset = random.choice(sorted(others))
            yield f"{step}: steal", member.acknowledge((offset, offset, ACCEPT))


def _distance(numbered_offset: tuple[int, int]) -> int:
    return numbered_offset[1] - numbered_offset[0]


def _seeded(seed: int) -> Any:
    scenario: Any = partial(_random_shares, seed=seed)
    scenario.__name__ = f"random_shares_{seed}"
    return scenario


SCENARIOS = [
    share_sessions,
    share_acknowledgements,
    share_limits,
    share_failures,
    *map(_seeded, range(5)),
]
