"""Checks the state machine of consumer groups (KIP-848) without a broker."""

from contextlib import suppress
from random import Random

import pytest

from node.base.work.steps import completed
from node.delivery.kafka_groups.assignors import TopicRef, TopicShape
from node.delivery.kafka_groups.classic_members import (
    ClassicMembers,
    downgrade_steps,
    upgrade_steps,
)
from node.delivery.kafka_groups.consumer_group import ConsumerGroupMachine
from node.delivery.kafka_groups.epoch_member import GroupHeartbeat, OwnedPartitions
from node.delivery.kafka_groups.model import (
    GROUP_MEMBERS_MAX,
    GroupJoin,
    GroupRefused,
    GroupState,
    GroupSync,
    MemberClaim,
)
from node.delivery.kafka_groups.terms import loading_steps
from node.v1.groups_pb2 import GroupRecord
from tests.simulation.groups.harness import fails

TOPIC = TopicRef("t", "id")
ROOM = 1 << 30


class Coordinator:
    """Saves the record only if `changes` says so, like a real one."""

    def __init__(self, partitions):
        self.partitions, self.record = partitions, GroupRecord()
        self.fail_over()

    def fail_over(self):
        self.machine, self._saved = ConsumerGroupMachine(self.record, 0), 0

    def beat(self, request):
        machine, answer = self.machine, None
        if request.epoch < 0:
            machine.depart(request, 0)
        else:
            machine.update(request, ("t",), 0, ROOM)
            machine.observe(self.partitions, lambda _: TopicShape(TOPIC, self.partitions))
            completed(machine.assignment_steps())
            answer = machine.answer(request, 0)
        if machine.changes != self._saved:
            self.record, self._saved = machine.to_record(), machine.changes
        return answer


class Member:
    def __init__(self, coordinator, member_id, **fields):
        self.coordinator, self.member_id, self.fields = coordinator, member_id, fields
        self.epoch, self.owned, self.assigned = 0, frozenset(), frozenset()

    def request(self, **fields):
        owned = OwnedPartitions({"t": self.owned})
        own = {"member_id": self.member_id, "epoch": self.epoch, "owned": owned}
        given = {"names": ("t",), "rebalance_timeout_ms": 9_000, **self.fields}
        return GroupHeartbeat(**own | given | fields)

    def beat(self):
        answer = self.coordinator.beat(self.request())
        self.epoch, self.assigned = answer.epoch, answer.assignment.get(TOPIC, frozenset())
        self.owned |= self.assigned


def settle(members):
    for member in list(members) * 4:
        member.owned &= member.assigned
        member.beat()
    return [len(member.owned) for member in members]


def may_commit(member, epoch, partition):
    claim, machine = MemberClaim(member.member_id, None, epoch), member.coordinator.machine
    with suppress(GroupRefused):
        machine.check_commit(claim, 0)
        machine.check_partitions(claim, [("t", partition)])
        return True
    return False


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_lost_answers_and_failovers_fence_nobody_and_share_no_partition(seed):
    random, coordinator, members, former = Random(seed), Coordinator(5), [], []
    for step in range(600):
        member = random.choice(members) if members else None
        action = random.choice(["join", "leave", "fail", "grow", *["lose", "revoke", "beat"] * 5])
        if member is None or action == "join":
            assignor = random.choice([None, None, "range", "uniform"])
            members.append(Member(coordinator, f"m{step}", assignor=assignor))
        elif action == "leave" and member.epoch:
            coordinator.beat(member.request(epoch=-1))
            members.remove(member)
        elif action == "fail":
            coordinator.fail_over()
        elif action == "grow":
            coordinator.partitions += random.random() < 0.3
        elif action == "lose":
            coordinator.beat(member.request())
        elif action == "revoke":
            former += [(member, member.epoch, n) for n in member.owned - member.assigned]
            member.owned &= member.assigned
        else:
            member.beat()
        owners = {n: one for one in members for n in one.owned}
        assert len(owners) == sum(len(one.owned) for one in members)
        assert all(may_commit(one, one.epoch, n) for n, one in owners.items())
        for one, epoch, partition in former[-10:]:
            assert owners.get(partition, one) is one or not may_commit(one, epoch, partition)
    loads = settle(members)
    assert (sum(loads), coordinator.machine.state) == (coordinator.partitions, GroupState.STABLE)
    assert max(loads) - min(loads) <= 1


def test_a_failover_of_a_stable_group_changes_nothing():
    coordinator = Coordinator(7)
    members = [Member(coordinator, name) for name in "abc"]
    settle(members)
    record = coordinator.record
    coordinator.fail_over()
    settle(members)
    assert (coordinator.machine.changes, coordinator.machine.to_record()) == (0, record)


def test_a_delayed_heartbeat_does_not_release_what_the_member_got_later():
    coordinator = Coordinator(2)
    first, second, third = (Member(coordinator, name) for name in "abc")
    settle([first, second])
    delayed = second.request()
    coordinator.beat(first.request(epoch=-1))
    assert settle([second]) == [2]
    third.beat()
    second.beat()
    coordinator.beat(delayed)
    assert settle([third]) == [0]
    with fails("FENCED_MEMBER_EPOCH"):
        coordinator.beat(second.request(epoch=99))


def test_a_static_member_keeps_its_partitions_through_a_restart():
    coordinator = Coordinator(4)
    other, old = Member(coordinator, "a"), Member(coordinator, "old", instance_id="i")
    new = Member(coordinator, "new", instance_id="i")
    settle([other, old])
    with fails("UNRELEASED_INSTANCE_ID"):
        new.beat()
    coordinator.beat(old.request(epoch=-2))
    coordinator.fail_over()
    assert settle([other]) == [2]
    new.beat()
    assert (new.epoch, new.owned) == (old.epoch, old.owned)
    with fails("FENCED_INSTANCE_ID"):
        old.beat()


@pytest.mark.longer
def test_members_may_come_and_go_while_a_full_group_is_assigned():
    coordinator = Coordinator(1_000)
    machine = coordinator.machine
    members = [Member(coordinator, f"m{number}") for number in range(GROUP_MEMBERS_MAX + 1)]
    for member in members[:-1]:
        machine.update(member.request(), ("t",), 0, ROOM)
    with fails("GROUP_MAX_SIZE_REACHED"):
        members[-1].beat()
    machine.observe(0, lambda _: TopicShape(TOPIC, 1_000))
    next(steps := machine.assignment_steps())
    machine.depart(members[0].request(epoch=-1), 0)
    members[-1].beat()
    assert not members[-1].owned
    completed(steps)
    assert machine.state is GroupState.ASSIGNING
    assert settle(members[-1:]) == [1]


def test_a_classic_member_is_told_to_rejoin_if_its_group_turns_classic_before_its_sync():
    coordinator, replies = Coordinator(2), []
    new, machine = Member(coordinator, "new"), coordinator.machine
    new.beat()
    timeouts = {"session_timeout_ms": 9_000, "rebalance_timeout_ms": 9_000}
    offer = {"protocol_type": "consumer", "protocols": {"range": b""}, "topics": ("t",)}
    request = GroupJoin(member_id="old", **timeouts, **offer)
    ClassicMembers(machine).join(request, "", replies.append, 0, ROOM)
    new.beat()
    coordinator.beat(new.request(epoch=-1))
    claim = MemberClaim("old", None, replies[0].generation)
    sync = GroupSync(claim=claim, assignments={}, protocol_type="consumer", protocol="range")
    with fails("REBALANCE_IN_PROGRESS"):
        completed(downgrade_steps(machine, 0)).sync(sync, replies.append, 0, ROOM)


def test_a_large_classic_group_is_loaded_saved_and_converted_in_steps():
    record = GroupRecord(generation=3, protocol_type="consumer", protocol="range", is_stable=True)
    for number in range(300):
        row = record.members.add(member_id=f"m{number}", session_timeout_ms=9_000, topics=["t"])
        row.protocols.add(name="range")
        row.assignment.topics.add(topic="t", partitions=[number])

    def stepwise(steps, meanwhile=lambda: None):
        for _ in range(5):
            next(steps)
        meanwhile()
        return completed(steps)

    def upgrade():
        return upgrade_steps(classic, lambda _: TopicShape(TOPIC, 300), 0)

    classic = stepwise(loading_steps(record, 0))
    stepwise(classic.encoding_steps())
    assert classic.to_record().members == record.members
    assert stepwise(upgrade(), lambda: classic.leave(MemberClaim("m0"), 0)) is None
    claim = MemberClaim("m1", None, 3)
    group = stepwise(upgrade(), lambda: classic.check_commit(claim, 7))
    assert (len(group.members), group.members["m1"].heard_at_ms) == (299, 7)
    assert stepwise(downgrade_steps(group, 0), lambda: group.leave(MemberClaim("m2"), 0)) is None
    back = stepwise(downgrade_steps(group, 0))
    assert list(back.to_record().members) == [record.members[1], *record.members[3:]]
