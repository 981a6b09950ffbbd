"""Scenarios of the group protocol, committed offsets and group administration."""

from __future__ import annotations

import struct
from typing import Any

from tests.kafka.parity.batches import numbered
from tests.kafka.parity.probe import BrokerProbe, Observations, error
from tests.kafka.waiting import until


def _subscription(topic: str) -> bytes:
    """Returns version 0 of a consumer's metadata, with one topic and no user data."""
    return struct.pack(f">hih{len(topic)}si", 0, 1, len(topic), topic.encode(), -1)


class ProbedMember:
    """A member of the scenario's group, with a connection of its own to the coordinator."""

    def __init__(self, probe: BrokerProbe, instance: str | None = None) -> None:
        self.group, self.instance, self.id, self.generation = probe.name, instance, "", -1
        found = until(
            lambda: probe.call("FindCoordinator", 3, key=self.group), lambda r: not r.error_code
        )
        self.connection = probe.connect(f"{found.host}:{found.port}")
        until(lambda: self.call("OffsetFetch", 7, topics=None), lambda r: not r.error_code)

    def call(self, api: str, version: int, **fields: Any) -> Any:
        return self.connection.call(api, version, **{"group_id": self.group, **fields})

    def _identity(self) -> dict[str, Any]:
        return {"group_id": self.group, "member_id": self.id, "group_instance_id": self.instance}

    def begin_join(
        self, version: int = 7, names: tuple[str, ...] = ("range",), **fields: Any
    ) -> Any:
        defaults = {
            "session_timeout_ms": 60_000,
            "rebalance_timeout_ms": 60_000,
            "protocol_type": "consumer",
            "protocols": [{"name": name, "metadata": _subscription(self.group)} for name in names],
        }
        return self.connection.send("JoinGroup", version, **self._identity() | defaults | fields)

    def end_join(self, ticket: Any) -> tuple[object, ...]:
        """Returns the error, or the generation, the protocol, the role and the member count."""
        response = self.connection.receive(ticket)
        if error(response.error_code) in ("NONE", "MEMBER_ID_REQUIRED"):
            self.id = response.member_id
        if response.error_code:
            return (error(response.error_code),)
        self.generation = response.generation_id
        role = "leader" if response.leader == self.id else "follower"
        return self.generation, response.protocol_name, role, len(response.members)

    def join(self, version: int = 7, **fields: Any) -> tuple[object, ...]:
        return self.end_join(self.begin_join(version, **fields))

    def enter(self) -> None:
        """Becomes the only member of a stable group."""
        if self.join() == ("MEMBER_ID_REQUIRED",):
            self.join()
        assert self.sync({self: b"all"}) == ("NONE", b"all")

    def begin_sync(self, shares: dict[ProbedMember, bytes], version: int = 5, **fields: Any) -> Any:
        defaults = {
            "generation_id": self.generation,
            "protocol_type": "consumer",
            "protocol_name": "range",
            "assignments": [{"member_id": m.id, "assignment": a} for m, a in shares.items()],
        }
        return self.connection.send("SyncGroup", version, **self._identity() | defaults | fields)

    def end_sync(self, ticket: Any) -> tuple[str, bytes]:
        response = self.connection.receive(ticket)
        return error(response.error_code), bytes(response.assignment)

    def sync(self, shares: dict[ProbedMember, bytes], **fields: Any) -> tuple[str, bytes]:
        return self.end_sync(self.begin_sync(shares, **fields))

    def heartbeat(self, version: int = 4, **fields: Any) -> str:
        fields = self._identity() | {"generation_id": self.generation} | fields
        return error(self.call("Heartbeat", version, **fields).error_code)

    def await_rebalance(self) -> str:
        return until(self.heartbeat, lambda result: result != "NONE")

    def leave(self, version: int = 4, **fields: Any) -> list[str]:
        member = {"member_id": self.id, "group_instance_id": self.instance, **fields}
        response = self.call("LeaveGroup", version, member_id=self.id, members=[member])
        members = response.members if version >= 3 else []
        return [error(result.error_code) for result in (response, *members)]

    def commit(self, offset: int, version: int = 8, **fields: Any) -> str:
        partition = {
            "partition_index": fields.pop("partition", 0),
            "committed_offset": offset,
            "committed_metadata": fields.pop("metadata", ""),
            "committed_leader_epoch": fields.pop("epoch", -1),
        }
        topics = [{"name": fields.pop("topic", self.group), "partitions": [partition]}]
        defaults = {"generation_id_or_member_epoch": self.generation, "topics": topics}
        response = self.call("OffsetCommit", version, **self._identity() | defaults | fields)
        return error(response.topics[0].partitions[0].error_code)

    def committed(self, *partitions: int, version: int = 7, topic: str = "") -> list[object]:
        """Without partitions, this asks for all offsets of the group."""
        named = [{"name": topic or self.group, "partition_indexes": list(partitions)}]
        response = self.call("OffsetFetch", version, topics=named if partitions else None)
        return sorted(
            (p.partition_index, error(p.error_code), p.committed_offset, p.metadata)
            for found in response.topics
            for p in found.partitions
        )

    def describe(self, version: int = 5) -> tuple[object, ...]:
        (group,) = self.connection.call("DescribeGroups", version, groups=[self.group]).groups
        members = [(m.client_id, bytes(m.member_assignment)) for m in group.members]
        protocol = group.protocol_type, group.protocol_data
        return error(group.error_code), group.group_state, *protocol, sorted(members)

    def listed(self, *states: str) -> list[tuple[str, str]]:
        groups = self.connection.call("ListGroups", 4, states_filter=list(states)).groups
        return [(g.protocol_type, g.group_state) for g in groups if g.group_id == self.group]

    def delete_group(self) -> str:
        response = self.connection.call("DeleteGroups", 2, groups_names=[self.group])
        return error(response.results[0].error_code)

    def delete_offset(self, partition: int = 0, topic: str = "") -> list[str]:
        topics = [{"name": topic or self.group, "partitions": [{"partition_index": partition}]}]
        response = self.call("OffsetDelete", 0, topics=topics)
        partitions = [p for found in response.topics for p in found.partitions]
        return [error(result.error_code) for result in (response, *partitions)]


def join_errors(probe: BrokerProbe) -> Observations:
    probe.create()
    member, other = ProbedMember(probe), ProbedMember(probe)
    yield "heartbeat without a group", member.heartbeat(member_id="x", generation_id=1)
    yield "sync without a group", member.sync({}, member_id="x", generation_id=1)
    yield "leave without a group", member.leave(member_id="x")
    yield "empty group id", member.join(group_id="")
    yield "short session", member.join(session_timeout_ms=10)
    yield "long session", member.join(session_timeout_ms=2_000_000)
    yield "unknown member without a group", member.join(member_id="x")
    yield "no protocols", member.join(names=())
    yield "no protocol type", member.join(protocol_type="")
    member.enter()
    yield "unknown member", other.join(member_id="x")
    yield "other protocol type", other.join(protocol_type="connect")
    yield "no common protocol", other.join(names=("sticky",))
    yield "heartbeat of an unknown member", member.heartbeat(member_id="x")
    yield "heartbeat of another generation", member.heartbeat(generation_id=9)
    yield "sync of an unknown member", member.sync({}, member_id="x")
    yield "sync of another generation", member.sync({}, generation_id=9)
    yield "sync of another protocol", member.sync({}, protocol_name="sticky")
    yield "leave of an unknown member", member.leave(member_id="x")
    yield "undisturbed", member.heartbeat()


def rebalances(probe: BrokerProbe) -> Observations:
    probe.create()
    first, second = ProbedMember(probe), ProbedMember(probe)
    yield "without an id", first.join()
    yield "with the id", first.join(names=("sticky", "range"))
    yield "completing", first.describe()
    yield "heartbeat before the sync", first.heartbeat()
    yield "commit before the sync", first.commit(0)
    yield "sync", first.sync({first: b"all"}, protocol_name="sticky")
    yield "sync again", first.sync({first: b"other"}, protocol_name="sticky")
    yield "stable", first.describe()

    second.join()
    joining = second.begin_join()
    yield "heartbeat in a rebalance", first.await_rebalance()
    yield "preparing", first.describe()[:3]
    yield "commit in a rebalance", first.commit(0)
    yield "sync in a rebalance", first.sync({}, protocol_name="sticky")
    yield "leader rejoins", first.join(names=("sticky", "range"))
    yield "follower joins", second.end_join(joining)
    syncing = second.begin_sync({})
    yield "leader without a share", first.sync({second: b"two"})
    yield "follower's share", second.end_sync(syncing)
    yield "commit of the old generation", first.commit(0, generation_id_or_member_epoch=1)
    yield "follower rejoins unchanged", second.join()
    yield "no rebalance follows", first.heartbeat()

    yield "leader leaves", first.leave()
    yield "heartbeat after leaving", first.heartbeat()
    yield "the other is told", second.heartbeat()
    yield "the other leads", second.join()
    yield "last one leaves", second.leave()
    yield "empty", second.describe()


def rebalance_timeout(probe: BrokerProbe) -> Observations:
    probe.create()
    silent, eager = ProbedMember(probe), ProbedMember(probe)
    silent.join()
    silent.join(rebalance_timeout_ms=1500)
    silent.sync({})
    eager.join()
    yield "joins alone", eager.join(rebalance_timeout_ms=1500)
    yield "the silent one is out", silent.heartbeat()


def static_members(probe: BrokerProbe) -> Observations:
    probe.create()
    old, new, other = (ProbedMember(probe, instance) for instance in "aab")
    yield "needs no id", old.join()
    old.sync({old: b"all"})
    yield "restart", new.join()
    yield "keeps its share", new.sync({})
    yield "has a new id", new.id != old.id
    yield "old heartbeat", old.heartbeat()
    yield "old commit", old.commit(0)
    yield "old sync", old.sync({})
    yield "old join", old.join()
    yield "old leave", old.leave()
    yield "unknown instance", other.heartbeat(member_id=new.id, generation_id=1)
    yield "removal of an unknown instance", other.leave()
    yield "removal by instance", new.leave(member_id="")
    yield "empty", new.describe()


def versions_of_group_requests(probe: BrokerProbe) -> Observations:
    probe.create()
    probe.produce(numbered(9))
    for version in range(8):
        member = ProbedMember(probe)
        joined = [member.join(version)] + ([member.join(version)] if version >= 4 else [])
        yield f"JoinGroup {version}", [result[-3:] for result in joined]
        yield f"SyncGroup at {version}", member.sync({member: b"x"}, version=min(version, 5))
        yield f"Heartbeat at {version}", member.heartbeat(min(version, 4))
        yield f"OffsetCommit at {version}", member.commit(version, max(version + 1, 2))
        yield f"OffsetFetch at {version}", member.committed(0, version=max(version, 1))
        yield f"DescribeGroups at {version}", member.describe(min(version, 5))
        yield f"LeaveGroup at {version}", member.leave(min(version, 4))


def committed_offsets(probe: BrokerProbe) -> Observations:
    probe.create(2)
    probe.produce(numbered(5))
    outsider, unknown = ProbedMember(probe), f"{probe.name}-none"
    yield "before any commit", outsider.committed(0, 1)
    yield "all before any commit", outsider.committed()
    yield "generation without a group", outsider.commit(1, generation_id_or_member_epoch=3)
    yield "without members", outsider.commit(3, metadata="note ü")
    yield "one of two partitions", outsider.committed(0, 1)
    yield "all", outsider.committed()
    for label, offset in {"backwards": 1, "zero": 0, "beyond the end": 99, "negative": -1}.items():
        yield label, (outsider.commit(offset), outsider.committed(0))
    yield "null metadata", (outsider.commit(2, metadata=None), outsider.committed(0))
    yield "longest metadata", outsider.commit(2, metadata="m" * 4096)
    yield "metadata too long", outsider.commit(2, metadata="m" * 4097)
    yield "commit to an unknown topic", outsider.commit(1, topic=unknown)
    yield "commit to an unknown partition", outsider.commit(1, partition=2)
    yield "fetch of an unknown topic", outsider.committed(0, topic=unknown)
    yield "fetch of an unknown partition", outsider.committed(2)
    probe.delete_records(4)
    yield "below the start", (outsider.commit(1), outsider.committed(0))

    member = ProbedMember(probe)
    member.enter()
    yield "outsider beside a member", outsider.commit(4)
    yield "unknown member", member.commit(4, member_id="x")
    yield "future generation", member.commit(4, generation_id_or_member_epoch=9)
    yield "member", (member.commit(5), outsider.committed(0))

    probe.call("DeleteTopics", 5, topic_names=[probe.name], timeout_ms=30_000)
    yield "deleted with the topic", until(outsider.committed, lambda offsets: not offsets)


def group_administration(probe: BrokerProbe) -> Observations:
    probe.create(2)
    probe.produce(numbered(5))
    member = ProbedMember(probe)
    yield "describe unknown", member.describe()
    yield "list unknown", member.listed()
    yield "delete unknown", member.delete_group()
    yield "delete offset of unknown", member.delete_offset()
    member.commit(1)
    yield "describe with offsets only", member.describe()
    yield "list with offsets only", member.listed()
    member.enter()
    member.commit(0, partition=1)
    yield "list", member.listed()
    yield (
        "list by state",
        (member.listed("Stable"), member.listed("stable"), member.listed("Empty")),
    )
    yield "delete with a member", member.delete_group()
    yield "delete offset with a member", member.delete_offset()
    member.leave()
    yield "list empty", member.listed()
    yield "delete offset", (member.delete_offset(), member.committed(0, 1))
    yield "delete offset again", member.delete_offset()
    yield "delete offset of an unknown topic", member.delete_offset(topic=f"{probe.name}-none")
    yield "delete offset of an unknown partition", member.delete_offset(2)
    yield "delete", member.delete_group()
    yield "after the deletion", (member.describe(), member.listed(), member.committed(0, 1))


def group_names(probe: BrokerProbe) -> Observations:
    probe.create()
    probe.produce(numbered(5))
    topic = probe.name
    for label, name in {
        "punctuation": f"{topic} a/b:ü@",
        "leading underscore": f"_{topic}",
        "255 characters": topic.ljust(255, "g"),
    }.items():
        probe.name = name
        member = ProbedMember(probe)
        yield label, (member.commit(2, topic=topic), member.committed(), member.listed())


SCENARIOS = (
    join_errors,
    rebalances,
    rebalance_timeout,
    static_members,
    versions_of_group_requests,
    committed_offsets,
    group_administration,
    group_names,
)
