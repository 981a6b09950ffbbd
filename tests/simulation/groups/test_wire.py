"""Runs a group through every version of the Kafka requests."""

import struct

import pytest
from kafka.protocol.admin.groups import (
    DeleteGroupsRequest,
    DescribeGroupsRequest,
    ListGroupsRequest,
)
from kafka.protocol.consumer import group as api
from kafka.protocol.metadata.find_coordinator import FindCoordinatorRequest

from node.protocols.kafka.errors import KafkaCode
from tests.simulation.api.adapters import api_of
from tests.simulation.groups.harness import coordinator_for
from tests.simulation.kafka.harness import with_kafka

METADATA = struct.pack(">hih6si", 0, 1, 6, b"orders", -1)


def join_request(**fields):
    kind = api.JoinGroupRequest
    defaults = {
        "group_id": "g",
        "session_timeout_ms": 10_000,
        "rebalance_timeout_ms": 10_000,
        "member_id": "",
        "protocol_type": "consumer",
        "protocols": [kind.JoinGroupRequestProtocol(name="range", metadata=METADATA)],
    }
    return kind(**defaults | fields)


async def enter(client, version, **fields):
    joined = await client.call(join_request(**fields), version)
    if joined.error_code == KafkaCode.MEMBER_ID_REQUIRED:
        joined = await client.call(join_request(member_id=joined.member_id, **fields), version)
    member = {"group_id": "g", "member_id": joined.member_id, "generation_id": joined.generation_id}
    share = api.SyncGroupRequest.SyncGroupRequestAssignment(
        member_id=joined.member_id, assignment=b"all"
    )
    synced = await client.call(api.SyncGroupRequest(assignments=[share], **member), min(version, 5))
    assert (joined.error_code, synced.error_code, synced.assignment) == (0, 0, b"all")
    return joined, member


async def commit_and_fetch(client, member, version):
    topic = api.OffsetCommitRequest.OffsetCommitRequestTopic
    offset = topic.OffsetCommitRequestPartition(
        partition_index=0, committed_offset=version, committed_metadata="é"
    )
    request = api.OffsetCommitRequest(
        group_id="g",
        member_id=member["member_id"],
        generation_id_or_member_epoch=member["generation_id"],
        topics=[topic(name=name, partitions=[offset]) for name in ("orders", "none", "b a d")],
    )
    response = await client.call(request, min(max(version, 2), 8))
    assert [one.partitions[0].error_code for one in response.topics] == [0, 3, 3]
    named = api.OffsetFetchRequest.OffsetFetchRequestTopic(name="orders", partition_indexes=[0, 1])
    request = api.OffsetFetchRequest(group_id="g", topics=[named])
    (found,) = (await client.call(request, min(max(version, 1), 7))).topics
    offsets = [(one.committed_offset, one.metadata) for one in found.partitions]
    assert offsets == [(version, "é"), (-1, "")]


async def delete_offsets(client, *names):
    topic = api.OffsetDeleteRequest.OffsetDeleteRequestTopic
    partitions = [topic.OffsetDeleteRequestPartition(partition_index=0)]
    topics = [topic(name=name, partitions=partitions) for name in names]
    response = await client.call(api.OffsetDeleteRequest(group_id="g", topics=topics), 0)
    return response.error_code or [one.partitions[0].error_code for one in response.topics]


@pytest.mark.exhaustive
@with_kafka
async def test_a_member_lives_through_every_version(cluster):
    client = cluster.connect(node_id := await coordinator_for(cluster, "g"))
    await client.create_topic("orders", 2)
    for version in range(10):
        find = FindCoordinatorRequest(key="g", key_type=0, coordinator_keys=["g"])
        found = await cluster.connect(node_id % 3 + 1).call(find, min(version, 6))
        assert (found.coordinators[0] if version >= 4 else found).host == f"node-{node_id}"
        joined, member = await enter(client, version)
        assert [one.metadata for one in joined.members] == [METADATA]
        beat = await client.call(api.HeartbeatRequest(**member), min(version, 4))
        assert beat.error_code == 0
        await commit_and_fetch(client, member, version)
        describe = DescribeGroupsRequest(groups=["g"], include_authorized_operations=True)
        (group,) = (await client.call(describe, min(version, 6))).groups
        assert (group.group_state, group.members[0].client_host) == ("Stable", "/10.0.0.1")
        listed = await client.call(ListGroupsRequest(states_filter=["stable"]), min(version, 5))
        assert [one.group_id for one in listed.groups] == ["g"]
        identity = api.LeaveGroupRequest.MemberIdentity(member_id=joined.member_id)
        leave = api.LeaveGroupRequest(group_id="g", member_id=joined.member_id, members=[identity])
        await client.call(leave, min(version, 5))
        deleted = await client.call(DeleteGroupsRequest(groups_names=["g", "g6"]), version % 3)
        assert [one.error_code for one in deleted.results] == [0, KafkaCode.GROUP_ID_NOT_FOUND]


@with_kafka(nodes=1)
async def test_offsets_are_deleted_only_where_no_member_subscribes(cluster):
    client = cluster.connect(await coordinator_for(cluster, "g"))
    await client.create_topic("orders", 2)
    assert await delete_offsets(client, "orders") == KafkaCode.GROUP_ID_NOT_FOUND
    joined, member = await enter(client, 5)
    await commit_and_fetch(client, member, 5)
    codes = [KafkaCode.GROUP_SUBSCRIBED_TO_TOPIC, KafkaCode.UNKNOWN_TOPIC_OR_PARTITION]
    assert await delete_offsets(client, "orders", "none") == codes
    await client.call(api.LeaveGroupRequest(group_id="g", member_id=joined.member_id), 0)
    everything = api.OffsetFetchRequest(group_id="g", topics=None)
    assert len((await client.call(everything, 7)).topics) == 1
    assert await delete_offsets(client, "orders") == [0]
    assert (await client.call(everything, 7)).topics == []


@with_kafka
async def test_a_busy_coordinator_answers_members_with_codes_that_they_expect(cluster):
    client = cluster.connect(node_id := await coordinator_for(cluster, "g"))
    _, member = await enter(client, 5)
    term = await api_of(cluster, node_id).groups._coordinator.term_of("g")
    with term.open("g") as group:
        group.is_deleting = True
    joined = await client.call(join_request(), 5)
    assert joined.error_code == KafkaCode.COORDINATOR_LOAD_IN_PROGRESS
    synced = await client.call(api.SyncGroupRequest(assignments=[], **member), 5)
    assert synced.error_code == KafkaCode.REBALANCE_IN_PROGRESS
    assert (await client.call(api.HeartbeatRequest(**member), 4)).error_code == 0


@pytest.mark.longer
@with_kafka
async def test_a_restarted_static_leader_does_not_assign_again(cluster):
    client = cluster.connect(await coordinator_for(cluster, "g"))
    await enter(client, 5, group_instance_id="one")
    old, _ = await enter(client, 8, group_instance_id="one")
    assert (old.generation_id, old.leader == old.member_id, old.members) == (1, False, [])
    new, _ = await enter(client, 9, group_instance_id="one")
    assert (new.generation_id, new.leader, new.skip_assignment) == (1, new.member_id, True)


@with_kafka
async def test_other_nodes_and_unknown_kinds_of_coordinators_are_refused(cluster):
    client = cluster.connect(await coordinator_for(cluster, "g") % 3 + 1)
    for version in (0, 9):
        assert (await client.call(join_request(), version)).error_code == 16
    assert (await client.call(ListGroupsRequest(), 4)).groups == []
    for key_type, code in ((1, 0), (2, 42)):
        find = FindCoordinatorRequest(key_type=key_type, coordinator_keys=["x"])
        assert (await client.call(find, 6)).coordinators[0].error_code == code


@pytest.mark.longer
@pytest.mark.parametrize(
    ("version", "code"),
    [
        (1, KafkaCode.NOT_COORDINATOR),
        (3, KafkaCode.NOT_COORDINATOR),
        (7, KafkaCode.UNSTABLE_OFFSET_COMMIT),
    ],
)
@with_kafka
async def test_an_offset_of_a_leaderless_partition_is_never_reported_as_missing(
    cluster, *, version, code
):
    client = cluster.connect(node_id := await coordinator_for(cluster, "g"))
    await client.create_topic("orders", 3, replication_factor=1)
    await commit_and_fetch(client, (await enter(client, 5))[1], 5)
    await cluster.nodes[node_id % 3 + 1].crash()
    named = api.OffsetFetchRequest.OffsetFetchRequestTopic
    topics = [named(name="orders", partition_indexes=[0, 1, 2])]
    response = await client.call(api.OffsetFetchRequest(group_id="g", topics=topics), version)
    assert [one.error_code for one in response.topics[0].partitions] == [code] * 3
    assert version < 2 or response.error_code == KafkaCode.NOT_COORDINATOR
