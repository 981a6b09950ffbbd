"""Checks the membership rules of a consumer group, with time as an argument."""

import cProfile
import pstats
import random
from contextlib import contextmanager, suppress

import pytest

from node.delivery.kafka_groups.group import GroupMachine
from node.delivery.kafka_groups.model import (
    GROUP_BYTES_MAX,
    GROUP_MEMBERS_MAX,
    INITIAL_DELAY_MS,
    GroupError,
    GroupJoin,
    GroupJoined,
    GroupRefused,
    GroupState,
    GroupSync,
    GroupSynced,
    MemberClaim,
)
from node.v1.groups_pb2 import GroupAssignment, GroupRecord
from tests.tiers import tiered

SESSION_MS, REBALANCE_MS, ROOM = 10_000, 30_000, 1 << 30


@contextmanager
def fails(name):
    with pytest.raises(GroupRefused) as caught:
        yield caught
    assert caught.value.error is GroupError[name]


class DrivenGroup:
    """Names members by their ids, and keeps the last reply to each in `replies`."""

    def __init__(self, record=None):
        self.now_ms, self.replies = 0, {}
        self.machine = GroupMachine(record or GroupRecord(), 0)

    def join(self, name, *, room=ROOM, **fields):
        request = {
            "member_id": name if name in self.machine.members else "",
            "session_timeout_ms": SESSION_MS,
            "rebalance_timeout_ms": REBALANCE_MS,
            "protocol_type": "consumer",
            "protocols": {"range": name.encode()},
            "requires_member_id": False,
        }
        self.machine.join(GroupJoin(**request | fields), name, self._reply(name), self.now_ms, room)
        return self.replies[name]

    def sync(self, name, **shares):
        given = {member: GroupAssignment(data=data) for member, data in shares.items()}
        request = GroupSync(claim=self.claim(name), assignments=given)
        self.machine.sync(request, self._reply(name), self.now_ms, ROOM)
        return self.replies[name]

    def claim(self, name, instance=None):
        return MemberClaim(name, instance, self.machine.generation)

    def wait(self, time_ms, *beating):
        for _ in range(time_ms // 100):
            self.now_ms += 100
            for name in beating:
                with suppress(GroupRefused):
                    self.machine.heartbeat(self.claim(name), self.now_ms)
            if self.machine.due_ms <= self.now_ms:
                self.machine.expire(self.now_ms)

    def _reply(self, name):
        self.replies[name] = None
        return lambda result: self.replies.update({name: result})


def stable(*names, static=False):
    group = DrivenGroup()
    for name in names:
        group.join(name, instance_id=name.upper() if static else None)
    group.wait(INITIAL_DELAY_MS)
    group.sync(names[0], **{name: name.encode() * 2 for name in names})
    for name in names[1:]:
        group.sync(name)
    return group


def test_members_that_start_together_share_the_first_generation():
    group = DrivenGroup()
    for name in "abc":
        assert group.join(name) is None
        group.wait(INITIAL_DELAY_MS - 100)
    group.wait(100)
    assert {(reply.generation, reply.leader_id) for reply in group.replies.values()} == {(1, "a")}
    assert [member.metadata for member in group.replies["a"].members] == [b"a", b"b", b"c"]
    assert group.replies["b"].members == []
    assert group.sync("b") is None
    assert group.sync("a", b=b"all").assignment == b""
    assert group.replies["b"].assignment == b"all"


def test_a_rebalance_waits_for_a_promised_member_id_until_it_expires():
    group = stable("a")
    with fails("MEMBER_ID_REQUIRED") as caught:
        group.join("b", requires_member_id=True)
    assert (caught.value.member_id, group.machine.state) == ("b", GroupState.STABLE)
    assert group.join("a") is None
    group.wait(SESSION_MS)
    assert group.replies["a"].generation == 2
    with fails("UNKNOWN_MEMBER_ID"):
        group.join("b", member_id="b")


def test_members_vote_among_the_protocols_that_all_support():
    group = DrivenGroup()
    group.join("a", protocols={"own": b"", "range": b"", "sticky": b""})
    for name in "bc":
        group.join(name, protocols={"sticky": b"", "range": b""})
    for fields in ({"protocols": {"own": b""}}, {"protocols": {}}, {"protocol_type": "connect"}):
        with fails("INCONSISTENT_GROUP_PROTOCOL"):
            group.join("d", **fields)
    group.wait(INITIAL_DELAY_MS)
    assert group.replies["a"].protocol == "sticky"


def test_a_follower_causes_a_rebalance_only_with_new_metadata():
    group = stable("a", "b")
    assert group.join("b").generation == 1
    # A cooperative consumer reports the partitions that it has given up in this way.
    assert group.join("b", protocols={"range": b"fewer"}) is None
    with fails("REBALANCE_IN_PROGRESS"):
        group.machine.heartbeat(group.claim("a"), 0)
    assert group.join("a").members[1].metadata == b"fewer"


def test_commits_are_accepted_until_the_joins_are_complete():
    group = stable("a", "b")
    old = group.claim("b")
    group.join("a")
    group.machine.check_commit(old, 0)
    with fails("UNKNOWN_MEMBER_ID"):
        group.machine.check_commit(MemberClaim(), 0)
    group.join("b")
    with fails("ILLEGAL_GENERATION"):
        group.machine.check_commit(old, 0)
    with fails("REBALANCE_IN_PROGRESS"):
        group.machine.check_commit(group.claim("b"), 0)


def test_silent_members_expire_and_the_last_one_leaves_an_empty_group():
    group = stable("a", "b")
    group.wait(SESSION_MS - 100, "b")
    assert list(group.machine.members) == ["a", "b"]
    group.wait(100, "b")
    assert (list(group.machine.members), group.machine.state) == (["b"], GroupState.JOINING)
    changes = group.machine.changes
    group.wait(SESSION_MS)
    assert group.machine.is_idle
    assert group.machine.changes > changes


def test_heartbeats_do_not_excuse_a_member_from_joining_or_syncing():
    group = stable("a", "b")
    group.join("c")
    group.join("b")
    group.wait(REBALANCE_MS, "a")
    assert (list(group.machine.members), group.replies["c"].leader_id) == (["b", "c"], "b")
    group.sync("c")
    group.wait(REBALANCE_MS, "b")
    assert list(group.machine.members) == ["c"]
    assert group.replies["c"].error is GroupError.REBALANCE_IN_PROGRESS


def test_a_static_member_restarts_without_a_rebalance_and_fences_its_old_id():
    group = stable("a", "b", static=True)
    changes = group.machine.changes
    joined = group.join("a2", instance_id="A")
    assert (joined.generation, joined.leader_id, joined.replaced_leader_id) == (1, "a2", "a")
    assert group.sync("a2").assignment == b"aa"
    assert group.machine.changes > changes
    with fails("FENCED_INSTANCE_ID"):
        group.machine.check_commit(group.claim("a", "A"), 0)
    assert group.join("b2", instance_id="B", topics=("default/new",)) is None
    group.join("b3", instance_id="B")
    assert group.replies["b2"].error is GroupError.FENCED_INSTANCE_ID


def test_an_absent_static_member_keeps_its_place_but_not_the_leadership():
    group = stable("a", "b", static=True)
    group.join("b", protocols={"range": b"new"})
    group.wait(REBALANCE_MS, "a")
    assert [member.member_id for member in group.replies["b"].members] == ["a", "b"]
    group.machine.leave(MemberClaim("", "A"), group.now_ms)
    assert list(group.machine.members) == ["b"]


def test_a_record_restores_a_stable_group_and_restarts_an_interrupted_rebalance():
    group = stable("a", "b", static=True)
    loaded = DrivenGroup(group.machine.to_record())
    assert loaded.machine.describe("g") == group.machine.describe("g")
    loaded.wait(2 * REBALANCE_MS, "a", "b")
    assert (loaded.machine.state, loaded.sync("b").assignment) == (GroupState.STABLE, b"bb")
    group.join("c")
    assert DrivenGroup(group.machine.to_record()).machine.state is GroupState.JOINING


def test_a_refused_member_changes_nothing():
    group = stable("a")
    before = group.machine.to_record()
    for fields in ({"protocols": {"range": bytes(GROUP_BYTES_MAX)}}, {"room": 100}):
        with fails("GROUP_MAX_SIZE_REACHED"):
            group.join("b", **fields)
    for number in range(GROUP_MEMBERS_MAX - 1):
        with fails("MEMBER_ID_REQUIRED"):
            group.join(str(number), requires_member_id=True)
    with fails("GROUP_MAX_SIZE_REACHED"):
        group.join("b")
    assert group.machine.to_record() == before


def test_a_join_makes_no_calls_for_each_other_member():
    def calls(members):
        group = stable(*map(str, range(members)))
        group.join("0")
        with cProfile.Profile() as profile:
            group.join("1", protocols={"range": b"longer"})
            group.join("new")
        return pstats.Stats(profile).total_calls

    # All members join at once, on the event loop of the controller's leader.
    assert calls(100) < 2 * calls(5)


def test_protocols_are_those_of_the_present_members():
    group = DrivenGroup()
    group.join("a", protocols={"range": b"", "sticky": b""})
    group.join("b", protocols={"range": b""})
    with fails("INCONSISTENT_GROUP_PROTOCOL"):
        group.join("c", protocols={"sticky": b""})
    group.join("b", protocols={"range": b"", "sticky": b""})
    group.join("c", protocols={"sticky": b""})
    with fails("INCONSISTENT_GROUP_PROTOCOL"):
        group.join("d")
    group.machine.leave(MemberClaim("c"), 0)
    group.join("d")


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered(range(10), quick=2))
def test_random_requests_are_answered_once_and_agree_on_each_generation(seed):
    draw, group = random.Random(seed), DrivenGroup()
    machine, answers, asked, leaders = group.machine, [], 0, {}

    def reply_to(number):
        return lambda result: answers.append((number, result))

    group._reply = lambda name: group.replies.setdefault(name) or reply_to(asked)
    for step in range(400):
        name = draw.choice([*machine.members, f"m{step}"])
        action = draw.choice(["join", "join", "sync", "sync", "leave", "wait"])
        with suppress(GroupRefused):
            if action == "join":
                instance = None if name in machine.members else draw.choice([None, "X", "Y"])
                group.join(
                    name, instance_id=instance, protocols={"range": b"%d" % draw.randrange(2)}
                )
            elif action == "sync":
                group.sync(name, **{name: bytes(draw.randrange(9))})
            elif action == "leave":
                machine.leave(MemberClaim(name), group.now_ms)
            else:
                group.wait(draw.choice([100, 1_000, 12_000]), *list(machine.members)[:2])
            asked += action in ("join", "sync")
        assert machine.size == sum(member.size for member in machine.members.values())
    group.wait(2 * REBALANCE_MS + SESSION_MS)
    assert machine.is_idle
    assert sorted(number for number, _ in answers) == list(range(asked))
    for _, result in answers:
        if isinstance(result, GroupJoined) and not result.replaced_leader_id and result.members:
            assert leaders.setdefault(result.generation, result.leader_id) == result.leader_id
    assert any(isinstance(result, GroupSynced) for _, result in answers)
