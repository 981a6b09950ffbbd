"""Replica sets and operations: what the catalog grants, refuses and notes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cluster import features
from cluster.controller import commands as c
from cluster.controller import model as m
from cluster.controller.losses import leaves_controller_able, lost_with, names_of
from tests.unit.catalog_harness import Cluster, node

# --------------------------------------------------------------------------- replica sets (R8, R9)


def test_a_desired_state_keeps_the_replicas_of_nodes_that_stay() -> None:
    cluster = Cluster(1, 2, 3, 4)
    cluster.topic()
    before = cluster.group(2)
    reply = cluster.ok(
        c.SetDesiredReplicas(group_id=2, generation=1, node_ids=(4, 2, 1)), c.DesiredReplicas
    )
    assert reply.generation == 2
    assert reply.desired[1:] == (before.desired[1], before.desired[0])
    assert cluster.group(2).node_of(reply.desired[0]) == 4
    same = c.SetDesiredReplicas(group_id=2, generation=1, node_ids=(4, 2, 1))
    assert cluster.ok(same, c.DesiredReplicas).generation == 2, "repeated: the same answer"
    other = replace(same, node_ids=(1, 2, 3))
    assert cluster.refused(other) == c.CatalogReason.STALE


def test_a_desired_state_taken_back_in_time_finds_the_old_replica_as_it_was() -> None:
    cluster = Cluster(1, 2, 3, 4)
    cluster.topic()
    before = cluster.group(2).desired
    cluster.ok(
        c.SetDesiredReplicas(group_id=2, generation=0, node_ids=(1, 2, 4)), c.DesiredReplicas
    )
    back = c.SetDesiredReplicas(group_id=2, generation=0, node_ids=(1, 2, 3))
    assert cluster.ok(back, c.DesiredReplicas).desired == before


def test_every_member_keeps_its_part_in_the_controller() -> None:
    cluster = Cluster(1, 2, 3)
    desired = c.SetDesiredReplicas(group_id=1, generation=0, node_ids=(1,), learner_node_ids=(2,))
    assert cluster.refused(desired) == c.CatalogReason.STALE
    cluster.ok(replace(desired, learner_node_ids=(2, 3)), c.DesiredReplicas)
    assert cluster.group(1).desired == (1,)


@pytest.mark.parametrize(
    ("node_ids", "learners"),
    [((), ()), ((1, 1), ()), ((1, 2), (3,)), ((1, 2), (2,)), (tuple(range(1, 9)), ())],
)
def test_a_desired_state_that_makes_no_sense_is_refused(
    node_ids: tuple[int, ...], learners: tuple[int, ...]
) -> None:
    cluster = Cluster(1, 2, 3)
    cluster.topic()
    desired = c.SetDesiredReplicas(
        group_id=2, generation=0, node_ids=node_ids, learner_node_ids=learners
    )
    assert cluster.refused(desired) == c.CatalogReason.BAD_REQUEST
    assert cluster.refused(replace(desired, group_id=99)) == c.CatalogReason.GROUP_NOT_FOUND


def test_a_replica_is_dropped_only_by_a_report_that_knows_the_desired_state() -> None:
    cluster = Cluster(1, 2, 3, 4)
    cluster.topic()
    old = cluster.group(2)
    desired = cluster.ok(
        c.SetDesiredReplicas(group_id=2, generation=0, node_ids=(1, 2, 4)), c.DesiredReplicas
    )
    unaware = c.ReportConfiguration(
        group_id=2, index=5, term=1, generation=old.generation, voters=old.desired[:2]
    )
    cluster.ok(unaware, c.DesiredReplicas)
    assert len(cluster.group(2).replicas) == 4
    cluster.report(2, *old.desired, learners=(desired.desired[2],))
    assert len(cluster.group(2).replicas) == 4
    cluster.report(2, *desired.desired)
    assert [r.node_id for r in cluster.group(2).replicas] == [1, 2, 4]
    assert cluster.group(2).is_settled()
    assert [g.group_id for g in cluster.catalog.groups_on(3)] == [1]


@pytest.mark.parametrize("version", [2, features.MACHINE_VERSION])
def test_a_replica_is_dropped_when_the_leader_knows_the_desired_state_only_later(
    version: int,
) -> None:
    """It tells the same configuration again. Before version 3 that was no news."""
    cluster = Cluster()
    members = tuple(replace(node(n), machine_version_max=version) for n in (1, 2, 3, 4))
    cluster.ok(c.Found(cluster_id="c1", members=members), c.Founded)
    cluster.topic()
    old = cluster.group(2).desired
    desired = c.SetDesiredReplicas(group_id=2, generation=0, node_ids=(4, 2, 3))
    new = cluster.ok(desired, c.DesiredReplicas).desired
    cluster.report(2, *old, learners=(new[0],))
    unaware = c.ReportConfiguration(
        group_id=2, index=9, term=2, generation=1, voters=tuple(sorted(new))
    )
    cluster.ok(unaware, c.DesiredReplicas)
    assert [r.node_id for r in cluster.group(2).unneeded()] == [1]
    cluster.report(2, *new)
    assert len(cluster.group(2).unneeded()) == (version == 2)


def test_a_report_that_was_overtaken_changes_nothing() -> None:
    cluster = Cluster(1, 2, 3)
    cluster.topic()
    cluster.report(2, 4, 5, 6, index=10)
    before = cluster.catalog.version
    cluster.report(2, 4, 5, index=9)
    cluster.report(2, 4, 5, 6, index=11)
    assert cluster.catalog.version == before, "the same news is no change"
    assert cluster.group(2).observed.voters == (4, 5, 6)


def test_a_recovered_group_is_believed_though_it_has_fewer_entries_than_before() -> None:
    cluster = Cluster(1, 2, 3)
    cluster.topic()
    cluster.report(2, 4, 5, 6, index=40)
    cluster.ok(c.NoteRecovery(group_id=2), c.Done)
    assert cluster.group(2).observed.voters == (4, 5, 6), "till it tells"
    cluster.report(2, 4, index=12)
    assert cluster.group(2).observed.voters == (4,)


# -------------------------------------------------------------------------------------- operations


def test_a_drain_is_an_operation_that_can_be_asked_for_again_and_cancelled() -> None:
    cluster = Cluster(1, 2, 3)
    drain = c.StartOperation(kind=m.OperationKind.DRAIN_NODE, node_id=3)
    started = cluster.ok(drain, c.OperationStarted)
    again = cluster.ok(drain, c.OperationStarted)
    assert (again.operation_id, again.already_running) == (started.operation_id, True)
    assert cluster.member(3).state == m.MemberState.DRAINING
    cluster.ok(
        c.UpdateOperation(
            operation_id=started.operation_id, steps_done=1, steps_total=4, progress="1 of 4"
        ),
        c.Done,
    )
    operation = cluster.catalog.operation(started.operation_id)
    assert operation is not None
    assert (operation.version, operation.steps_done, operation.progress) == (2, 1, "1 of 4")
    cancel = c.FinishOperation(operation_id=started.operation_id, state=m.OperationState.CANCELLED)
    cluster.ok(cancel, c.Done)
    cluster.ok(cancel, c.Done)
    assert cluster.member(3).state == m.MemberState.ACTIVE
    succeeded = replace(cancel, state=m.OperationState.SUCCEEDED)
    assert cluster.refused(succeeded) == c.CatalogReason.OPERATION_CONFLICT
    assert cluster.ok(drain, c.OperationStarted).operation_id != started.operation_id


def test_a_removal_overtakes_a_drain_and_a_forced_one_the_patient_one() -> None:
    cluster = Cluster(1, 2, 3)
    drain = c.StartOperation(kind=m.OperationKind.DRAIN_NODE, node_id=3)
    remove = replace(drain, kind=m.OperationKind.REMOVE_NODE)
    drained = cluster.ok(drain, c.OperationStarted)
    patient = cluster.ok(remove, c.OperationStarted)
    assert cluster.refused(drain) == c.CatalogReason.OPERATION_CONFLICT
    forced = cluster.ok(replace(remove, force=True), c.OperationStarted)
    assert cluster.catalog.member(3) is None
    states = [
        operation.state
        for reply in (drained, patient, forced)
        if (operation := cluster.catalog.operation(reply.operation_id))
    ]
    assert states == [
        m.OperationState.CANCELLED,
        m.OperationState.CANCELLED,
        m.OperationState.RUNNING,
    ]
    assert cluster.refused(replace(drain, node_id=9)) == c.CatalogReason.NODE_NOT_FOUND


def forced_removal(cluster: Cluster, node_id: int) -> c.StartOperation:
    """Of the node as it is a member now."""
    return c.StartOperation(
        kind=m.OperationKind.REMOVE_NODE,
        node_id=node_id,
        force=True,
        incarnation=cluster.member(node_id).incarnation,
    )


def test_a_removal_spares_a_node_that_came_back_meanwhile() -> None:
    """It was asked for when the former one was found dead."""
    cluster = Cluster(1, 2, 3)
    remove = forced_removal(cluster, 3)
    cluster.ok(c.RegisterMember(member=node(3, "b")), c.MemberRegistered)
    assert cluster.refused(remove) == c.CatalogReason.OPERATION_CONFLICT
    back = cluster.member(3).incarnation
    cluster.ok(replace(remove, incarnation=back), c.OperationStarted)
    assert cluster.catalog.member(3) is None


def test_a_removal_asked_for_again_after_its_end_is_the_same() -> None:
    """The answer was lost, with the controller's leader perhaps."""
    cluster = Cluster(1, 2, 3)
    remove = forced_removal(cluster, 3)
    operation_id = cluster.ok(remove, c.OperationStarted).operation_id
    end = c.FinishOperation(operation_id=operation_id, state=m.OperationState.SUCCEEDED)
    cluster.ok(end, c.Done)
    assert cluster.ok(remove, c.OperationStarted).operation_id == operation_id
    cluster.ok(c.RegisterMember(member=node(3, "b")), c.MemberRegistered)
    assert cluster.ok(remove, c.OperationStarted).operation_id == operation_id
    assert cluster.member(3).incarnation == "b3", "another one, which stays"
    other = replace(remove, incarnation="")
    assert cluster.ok(other, c.OperationStarted).operation_id != operation_id


def test_moving_a_replica_changes_the_desired_state() -> None:
    cluster = Cluster(1, 2, 3, 4)
    topic = cluster.topic()
    move = c.StartOperation(
        kind=m.OperationKind.MOVE_REPLICA, owner=topic.number, node_id=2, to_node_id=4
    )
    first = cluster.ok(move, c.OperationStarted)
    assert cluster.group(2).desired_nodes() == (1, 4, 3)
    assert cluster.ok(move, c.OperationStarted).operation_id == first.operation_id
    assert cluster.refused(replace(move, node_id=9)) == c.CatalogReason.BAD_REQUEST
    assert cluster.refused(replace(move, partition=7)) == c.CatalogReason.GROUP_NOT_FOUND
    assert cluster.refused(replace(move, owner=9)) == c.CatalogReason.GROUP_NOT_FOUND


@pytest.mark.longer
def test_ended_operations_are_kept_for_a_day_and_no_more_than_there_is_room_for() -> None:
    cluster = Cluster(1)
    add = c.StartOperation(kind=m.OperationKind.ADD_NODE, node_id=1)
    for _ in range(m.OPERATIONS_MAX):
        started = cluster.ok(add, c.OperationStarted)
        done = c.FinishOperation(
            operation_id=started.operation_id, state=m.OperationState.SUCCEEDED
        )
        cluster.ok(done, c.Done)
    assert cluster.refused(add) == c.CatalogReason.QUOTA
    cluster.now_ms += m.OPERATION_KEPT_MS
    cluster.ok(add, c.OperationStarted)
    assert len(cluster.catalog.operations()) == m.OPERATIONS_MAX
    assert cluster.catalog.operations()[0].number == 2


def test_what_is_lost_with_a_node() -> None:
    """Partitions of one, two and three replicas; node 3 is silent in the end."""
    cluster = Cluster(1, 2, 3)
    one = cluster.topic("default/one", (1,)).group_ids[0]
    two = cluster.topic("default/two", (1, 2)).group_ids[0]
    three = cluster.topic("default/three", (1, 2, 3)).group_ids[0]

    def lost(node_id: int, *alive: int) -> list[int]:
        return [g.group_id for g in lost_with(cluster.catalog, node_id, frozenset(alive))]

    assert lost(1, 1, 2, 3) == [one, two]
    assert lost(2, 1, 2, 3) == [two]
    assert lost(3, 1, 2, 3) == []
    assert lost(1, 1, 2) == [m.CONTROLLER_GROUP_ID, one, two, three]
    named = names_of(cluster.catalog, lost_with(cluster.catalog, 1, frozenset({1, 2})))
    assert named == "the controller, default/one 0, default/two 0, default/three 0"
    assert leaves_controller_able(cluster.catalog, 1, frozenset({1, 2, 3}))
    assert not leaves_controller_able(cluster.catalog, 1, frozenset({1, 2}))


def test_a_voter_whose_disk_was_lost_is_no_copy() -> None:
    """Its node is back and alive, and has nothing yet."""
    cluster = Cluster(1, 2, 3)
    group_id = cluster.topic().group_ids[0]
    everyone = frozenset({1, 2, 3})
    cluster.ok(c.RegisterMember(member=node(2, "b")), c.MemberRegistered)
    assert group_id in [g.group_id for g in lost_with(cluster.catalog, 1, everyone)]
    cluster.settle(group_id)
    assert group_id not in [g.group_id for g in lost_with(cluster.catalog, 1, everyone)]
