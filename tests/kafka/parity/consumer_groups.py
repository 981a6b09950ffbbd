"""Scenarios of `group.protocol=consumer` (KIP-848)."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from tests.kafka.parity.groups import ProbedMember
from tests.kafka.parity.probe import BrokerProbe, Observations, error
from tests.kafka.waiting import until


class ProbedConsumer(ProbedMember):
    """`generation` is its epoch. It reads `owned` until it is told to `revoke`."""

    def __init__(self, probe: BrokerProbe, name: str, instance: str | None = None, **own: Any):
        super().__init__(probe, instance)
        self.id, self.generation, self._own = name, 0, own
        self.topic_id = probe.metadata(probe.name).topics[0].topic_id
        self.owned: set[int] = set()
        self.assigned: set[int] = set()

    def send(self, version: int = 1, **fields: Any) -> Any:
        owned = [{"topic_id": self.topic_id, "partitions": sorted(self.owned)}]
        defaults = {
            "member_id": self.id,
            "member_epoch": self.generation,
            "instance_id": self.instance,
            "rebalance_timeout_ms": 60_000,
            "subscribed_topic_names": [self.group],
            "topic_partitions": owned if self.owned else [],
        }
        return self.call("ConsumerGroupHeartbeat", version, **defaults | self._own | fields)

    def beat(self, **fields: Any) -> tuple[object, ...]:
        """Returns the error, or the epoch and the assignment if there is one."""
        response = self.send(**fields)
        if response.error_code:
            return (error(response.error_code),)
        self.generation = response.member_epoch
        if response.assignment is None:
            return self.generation, None
        self.assigned = {n for row in response.assignment.topic_partitions for n in row.partitions}
        self.owned |= self.assigned
        return self.generation, sorted(self.assigned)

    def revoke(self) -> None:
        self.owned &= self.assigned

    def described(self) -> object:
        group = self.connection.call("ConsumerGroupDescribe", 1, group_ids=[self.group]).groups[0]
        if group.error_code:
            return error(group.error_code)
        members = sorted(
            (
                one.member_id if one.member_type else "classic",
                *(one.instance_id, one.rack_id, one.member_epoch, one.subscribed_topic_regex),
                len(one.subscribed_topic_names),
                [sorted(row.partitions) for row in one.assignment.topic_partitions],
                [sorted(row.partitions) for row in one.target_assignment.topic_partitions],
            )
            for one in group.members
        )
        epochs = group.group_epoch, group.assignment_epoch
        return group.group_state, epochs, group.assignor_name, members

    def fetch_as(self, member_id: str | None, epoch: int) -> object:
        topics = [{"name": self.group, "partition_indexes": [0]}]
        asked = {"group_id": self.group, "member_id": member_id, "member_epoch": epoch}
        (group,) = self.connection.call(
            "OffsetFetch", 9, groups=[asked | {"topics": topics}]
        ).groups
        if group.error_code:
            return error(group.error_code)
        found = group.topics[0].partitions[0]
        return found.committed_offset, found.committed_leader_epoch


def invalid_heartbeats(probe: BrokerProbe) -> Observations:
    probe.create()
    member = ProbedConsumer(probe, "a")
    yield "describe a missing group", member.described()
    yield "heartbeat to a missing group", member.beat(member_epoch=3)
    yield "commit to a missing group", member.commit(1, 9, generation_id_or_member_epoch=3)
    yield "fetch from a missing group", member.fetch_as("a", 3)
    for fields in (
        {"group_id": ""},
        {"member_id": ""},
        {"member_id": " "},
        {"instance_id": ""},
        {"rack_id": ""},
        {"member_epoch": -2},
        {"member_epoch": -3},
        {"rebalance_timeout_ms": -1},
        {"topic_partitions": None},
        {"subscribed_topic_names": None},
        {"server_assignor": "sticky"},
        {"subscribed_topic_regex": "a["},
        {"subscribed_topic_regex": "(?!a).*"},
    ):
        yield str(fields), member.beat(**fields)
    yield "join", member.beat()
    yield "repeated join", ProbedConsumer(probe, "a").beat()
    yield "later epoch", member.beat(member_epoch=9)
    yield "unknown member", member.beat(member_id="b")
    yield "unknown member leaves", member.beat(member_id="b", member_epoch=-1)
    yield "unknown instance", member.beat(instance_id="i")
    unchanged = {"subscribed_topic_names": None, "topic_partitions": None}
    yield "nothing new", member.beat(rebalance_timeout_ms=-1, **unchanged)
    yield "no topics", ProbedConsumer(probe, "c").beat(subscribed_topic_names=[])
    yield "version 0 gets an id", bool(ProbedConsumer(probe, "").send(0).member_id)


def epochs_and_offsets(probe: BrokerProbe) -> Observations:
    probe.create(4)
    old, new = (ProbedConsumer(probe, name, server_assignor="range") for name in "ab")
    yield "joins", (old.beat(rack_id="r"), new.beat(), old.described())
    first = old.generation
    yield "revocation", (old.beat(), old.beat(), new.beat(), old.described())
    yield "commit while revoking", old.commit(5, 9, partition=3)
    old.revoke()
    yield "lost answer", (old.send().member_epoch, old.beat())
    yield "moved", (new.beat(), old.described())
    for partition in (0, 3):
        for epoch in (-1, first - 1, first, first + 1, first + 2):
            fields = {"partition": partition, "generation_id_or_member_epoch": epoch}
            yield f"commit {fields}", old.commit(6, 9, epoch=0, **fields)
    yield "commit in version 8", old.commit(6, 8, epoch=0)
    for claim in ((None, -1), ("a", first), ("a", first + 1), ("a", first + 2), ("x", 1)):
        yield f"fetch as {claim}", old.fetch_as(*claim)
    old.owned.add(3)
    yield "old epoch with a moved partition", old.beat(member_epoch=first)
    yield "leave", (old.beat(member_epoch=-1), new.described(), new.beat())
    yield "last leave", (new.beat(member_epoch=-1), new.described())
    yield "commit without a member", new.commit(8, 9, member_id="")


def static_consumers(probe: BrokerProbe) -> Observations:
    probe.create(2)
    old, new = ProbedConsumer(probe, "old", "i"), ProbedConsumer(probe, "new", "i")
    yield "second instance", (old.beat(), new.beat())
    yield "stop", (old.beat(member_epoch=-2), old.described())
    yield "restart", (new.beat(), new.described())
    yield "fenced", (old.beat(member_epoch=2), old.beat(member_epoch=-1))
    yield "removed by an operator", (new.leave(member_id=""), new.beat())


def expressions(probe: BrokerProbe) -> Observations:
    probe.create(2)
    probe.try_create(f"{probe.name}-longer", 5)
    fields = {"subscribed_topic_names": [], "subscribed_topic_regex": f"{probe.name[:-1]}[a-z0-9]"}
    member = ProbedConsumer(probe, "a", **fields)
    yield "whole names match", until(member.beat, lambda answer: answer[1])[1]
    yield "dropped", member.beat(subscribed_topic_regex="")[1]


def mixed_protocols(probe: BrokerProbe) -> Observations:
    probe.create(2)
    classic, new = ProbedMember(probe), ProbedConsumer(probe, "~new", server_assignor="range")
    classic.join()
    classic.join()
    name = probe.name.encode()
    both = b"\0\0\0\0\0\1\0%c%b\0\0\0\2\0\0\0\0\0\0\0\1\xff\xff\xff\xff" % (len(name), name)
    classic.sync({classic: both})
    yield "classic group", new.described()
    yield "upgrade", (new.beat(), new.described())
    yield "classic member", (classic.commit(1), classic.heartbeat(), classic.join())
    yield "its partition", classic.sync({})[1][-12:-4]
    yield "stable", (classic.heartbeat(), new.beat(), new.described())
    yield "other protocol", ProbedMember(probe).join(names=("roundrobin",))
    yield "downgrade", (new.beat(member_epoch=-1), new.described(), classic.heartbeat())
    yield "leader again", classic.join()[1:]


def _random_members(seed: int) -> Callable[[BrokerProbe], Observations]:
    """Static members and `range` leave the brokers no choice of who gets which partition."""

    def scenario(probe: BrokerProbe) -> Observations:
        random, members, away = Random(seed), dict[str, ProbedConsumer](), set[str]()
        probe.create(random.randint(3, 8))
        for step in range(120):
            instance = random.choice("ijkl")
            action = random.choice(["leave", "stop", "commit", "commit", *["beat", "revoke"] * 4])
            if (member := members.get(instance)) is None or instance in away:
                member = ProbedConsumer(probe, f"m{step}", instance, server_assignor="range")
                members[instance], seen = member, member.beat()
                away.discard(instance)
            elif action == "leave":
                seen = members.pop(instance).beat(member_epoch=-1)
            elif action == "stop":
                seen = member.beat(member_epoch=-2)
                away.add(instance)
            elif action == "commit":
                epoch = max(1, member.generation - random.randint(0, 2))
                fields = {"partition": random.randrange(3), "generation_id_or_member_epoch": epoch}
                seen = member.commit(step, 9, **fields)
            else:
                if action == "revoke":
                    member.revoke()
                seen = member.beat()
            yield f"{step} {instance} {action}", (seen, member.described())

    scenario.__name__ = f"random_members_{seed}"
    return scenario


SCENARIOS = [
    invalid_heartbeats,
    epochs_and_offsets,
    static_consumers,
    expressions,
    mixed_protocols,
    *map(_random_members, range(6)),
]
