"""The catalog by scenarios: what each command does, refuses, and answers when it is repeated."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cluster import features
from cluster.controller import commands as c
from cluster.controller import model as m
from cluster.controller.catalog import Catalog
from cluster.controller.codec import CODEC
from cluster.controller.machine import CatalogMachine
from node.store.metadata.topics import commands as t
from node.store.metadata.topics import model as tm
from tests.unit.catalog_harness import Cluster, node

# ---------------------------------------------------------------------------------------- founding


def test_nothing_is_possible_before_the_founding() -> None:
    assert Cluster().refused(t.AllocateProducerIds(count=1)) == c.CatalogReason.NOT_FOUNDED


def test_founding_makes_all_members_voters_of_the_controller() -> None:
    cluster = Cluster(1, 2, 5)
    controller = cluster.group(m.CONTROLLER_GROUP_ID)
    assert controller.desired == controller.founding == controller.observed.voters == (1, 2, 3)
    assert [r.node_id for r in controller.replicas] == [1, 2, 5]
    assert [member.controller_replica_id for member in cluster.catalog.members()] == [1, 2, 3]


def test_founding_again_is_harmless_but_not_as_another_cluster() -> None:
    cluster = Cluster(1, 2, 3)
    version = cluster.catalog.version
    assert cluster.ok(c.Found(cluster_id="c1", members=(node(1),)), c.Founded).version == version
    other = c.Found(cluster_id="c2", members=(node(1),))
    assert cluster.refused(other) == c.CatalogReason.OPERATION_CONFLICT


@pytest.mark.parametrize(
    "members",
    [(), (node(2), node(1)), (node(1), node(1)), (node(0),), (replace(node(1), incarnation=""),)],
)
def test_a_founding_that_makes_no_sense_is_refused(members: tuple[c.Announcement, ...]) -> None:
    assert (
        Cluster().refused(c.Found(cluster_id="c1", members=members)) == c.CatalogReason.BAD_REQUEST
    )


# ----------------------------------------------------------------------------------------- members


def test_a_joining_node_becomes_a_learner_of_the_controller() -> None:
    cluster = Cluster(1, 2, 3)
    joined = cluster.ok(c.RegisterMember(member=node(4)), c.MemberRegistered)
    controller = cluster.group(1)
    assert joined.joined
    assert controller.desired == (1, 2, 3)
    assert controller.desired_learners == (joined.controller_replica_id,) == (4,)
    again = cluster.ok(c.RegisterMember(member=node(4)), c.MemberRegistered)
    assert (again.joined, again.controller_replica_id, again.version) == (False, 4, joined.version)


def test_a_known_node_may_change_its_endpoints() -> None:
    cluster = Cluster(1, 2, 3)
    moved = replace(node(2), peer_endpoint="elsewhere:1")
    cluster.ok(c.RegisterMember(member=moved), c.MemberRegistered)
    assert cluster.member(2).peer_endpoint == "elsewhere:1"
    assert cluster.member(2).controller_replica_id == 2


def test_a_wiped_node_gets_new_replicas_in_the_places_of_the_old() -> None:
    """Rule R12: an empty disk is a new incarnation, which must be added anew."""
    cluster = Cluster(1, 2, 3)
    topic = cluster.topic("default/t", (1, 2, 3), (3, 1, 2))
    old = [cluster.group(g).desired for g in topic.group_ids]
    reply = cluster.ok(c.RegisterMember(member=node(2, "b")), c.MemberRegistered)
    assert reply.joined
    for group_id, before in zip((1, *topic.group_ids), [(1, 2, 3), *old], strict=True):
        group = cluster.group(group_id)
        assert group.desired_nodes() == tuple(
            cluster.catalog.group(group_id).node_of(r)  # type: ignore[union-attr]
            for r in before
        )
        changed = [r for r in group.desired if r not in before]
        assert len(changed) == 1
        assert group.replica(changed[0]) == m.Replica(
            replica_id=changed[0], node_id=2, incarnation="b2"
        )
        assert changed[0] not in group.founding, "it starts empty"
        assert set(before) < {r.replica_id for r in group.replicas}, "still in observed"
    assert cluster.catalog.is_gone(2, "a2")
    assert cluster.refused(c.RegisterMember(member=node(2, "a"))) == c.CatalogReason.MEMBER_GONE
    held = cluster.catalog.replicas_on(2, "b2")
    assert sorted(group.group_id for group, _ in held) == [1, *topic.group_ids]


def test_the_replicas_of_a_wiped_node_go_with_it() -> None:
    cluster = Cluster(1, 2, 3)
    cluster.topic()
    cluster.ok(c.RegisterMember(member=node(2, "b")), c.MemberRegistered)
    cluster.settle(2)
    assert [r.node_id for r in cluster.group(2).replicas] == [1, 3, 2]
    assert cluster.catalog.replica_count == 7, "3 of the partition, 4 of the controller"


def test_a_node_is_drained_only_when_it_holds_nothing() -> None:
    cluster = Cluster(1, 2, 3, 4)
    cluster.topic()
    drained = c.SetMemberState(node_id=1, state=m.MemberState.DRAINED)
    assert cluster.refused(drained) == c.CatalogReason.OPERATION_CONFLICT, "not from ACTIVE"
    cluster.ok(c.SetMemberState(node_id=1, state=m.MemberState.DRAINING), c.Done)
    assert cluster.refused(drained) == c.CatalogReason.STALE
    cluster.ok(
        c.SetDesiredReplicas(group_id=2, generation=0, node_ids=(4, 2, 3)), c.DesiredReplicas
    )
    assert cluster.refused(drained) == c.CatalogReason.STALE, "not desired any more, but still real"
    cluster.settle(2)
    cluster.ok(drained, c.Done)
    cluster.ok(drained, c.Done)
    assert cluster.member(1).state == m.MemberState.DRAINED


def test_a_draining_node_gets_nothing_new() -> None:
    cluster = Cluster(1, 2, 3, 4)
    cluster.topic()
    cluster.ok(c.SetMemberState(node_id=4, state=m.MemberState.DRAINING), c.Done)
    desired = c.SetDesiredReplicas(group_id=2, generation=0, node_ids=(1, 2, 4))
    assert cluster.refused(desired) == c.CatalogReason.STALE
    create = t.CreateTopic(
        name="default/u", partitions=1, replication_factor=1, settings=b"", assignment=(4,)
    )
    assert cluster.refused(create) == c.CatalogReason.STALE


def test_the_last_active_node_can_neither_be_drained_nor_removed() -> None:
    cluster = Cluster(1, 2)
    cluster.ok(c.SetMemberState(node_id=1, state=m.MemberState.DRAINING), c.Done)
    assert (
        cluster.refused(c.SetMemberState(node_id=2, state=m.MemberState.DRAINING))
        == c.CatalogReason.NOT_ENOUGH_NODES
    )
    assert (
        cluster.refused(c.RemoveMember(node_id=2, force=True)) == c.CatalogReason.NOT_ENOUGH_NODES
    )


def test_removal_wants_a_drained_node_and_takes_it_out_of_the_controller() -> None:
    cluster = Cluster(1, 2, 3, 4)
    assert cluster.refused(c.RemoveMember(node_id=4)) == c.CatalogReason.OPERATION_CONFLICT
    for state in (m.MemberState.DRAINING, m.MemberState.DRAINED):
        cluster.ok(c.SetMemberState(node_id=4, state=state), c.Done)
    cluster.ok(c.RemoveMember(node_id=4, incarnation="a4"), c.Done)
    cluster.ok(c.RemoveMember(node_id=4, incarnation="a4"), c.Done)
    assert cluster.group(1).desired == (1, 2, 3)
    assert cluster.catalog.member(4) is None
    assert cluster.refused(c.RegisterMember(member=node(4))) == c.CatalogReason.MEMBER_GONE
    cluster.settle(1)
    assert [r.replica_id for r in cluster.group(1).replicas] == [1, 2, 3]


def test_a_dead_node_removed_by_force_may_come_back_as_somebody_new() -> None:
    cluster = Cluster(1, 2, 3)
    cluster.topic()
    cluster.ok(c.RemoveMember(node_id=3, force=True), c.Done)
    assert cluster.group(2).desired_nodes() == (1, 2, 3), "desired until another place is found"
    cluster.ok(c.RegisterMember(member=node(3, "b")), c.MemberRegistered)
    assert cluster.group(2).desired_nodes() == (1, 2, 3)
    assert cluster.group(2).desired != cluster.group(2).founding
    assert [r.incarnation for g, r in cluster.catalog.replicas_on(3, "b3")] == ["b3", "b3"]


def test_versions_rise_when_every_member_can() -> None:
    cluster = Cluster(1, 2)
    assert cluster.refused(c.SetFeatureLevel(level=1)) == c.CatalogReason.OPERATION_CONFLICT
    for n in (1, 2):
        cluster.ok(
            c.RegisterMember(member=replace(node(n), feature_level_max=2)), c.MemberRegistered
        )
    cluster.ok(c.SetFeatureLevel(level=2), c.Done)
    for lacking in (node(2), node(3)):
        refused = cluster.refused(c.RegisterMember(member=lacking))
        assert refused == c.CatalogReason.MACHINE_VERSION
    assert cluster.refused(c.SetFeatureLevel(level=1)) == c.CatalogReason.BAD_REQUEST
    newer = c.SetCatalogMachineVersion(version=features.MACHINE_VERSION + 1)
    assert cluster.refused(newer) == c.CatalogReason.OPERATION_CONFLICT
    cluster.ok(c.SetCatalogMachineVersion(version=features.MACHINE_VERSION), c.Done)
    older = c.SetCatalogMachineVersion(version=features.MACHINE_VERSION_MIN)
    assert cluster.refused(older) == c.CatalogReason.BAD_REQUEST
    old = replace(node(3), machine_version_max=features.MACHINE_VERSION - 1, feature_level_max=2)
    assert cluster.refused(c.RegisterMember(member=old)) == c.CatalogReason.MACHINE_VERSION


def test_old_code_stops_at_a_version_that_all_members_can_run() -> None:
    """They are of newer software and have agreed: this replica must not answer "refused" to itself
    and go on by older rules."""
    cluster = Cluster(1, 2)
    newer = features.MACHINE_VERSION + 1
    for n in (1, 2):
        announced = replace(node(n), machine_version_max=newer)
        cluster.ok(c.RegisterMember(member=announced), c.MemberRegistered)
    with pytest.raises(m.UnknownMachineVersion, match=f"machine version {newer}"):
        cluster.refused(c.SetCatalogMachineVersion(version=newer))


def test_old_code_restores_no_checkpoint_of_newer_rules() -> None:
    counters = m.Counters(cluster_id="c", machine_version=features.MACHINE_VERSION + 1)
    segments = [
        (b"rules/0", b"of a table that came later"),
        (b"counters/0", CODEC.encode_segment([counters])),
    ]
    with pytest.raises(m.UnknownMachineVersion):
        CatalogMachine(Catalog(), CODEC).restore(None, segments)


# ------------------------------------------------------------------------------------------ topics


def test_a_topic_has_its_groups_and_founding_replicas() -> None:
    cluster = Cluster(1, 2, 3)
    topic = cluster.topic("default/t", (1, 2, 3), (2, 3, 1))
    assert topic.group_ids == (2, 3)
    assert topic.hash_slots == 128
    assert [topic.partition_of_slot(slot) for slot in (0, 1, 2, 127)] == [0, 1, 0, 1]
    group = cluster.group(3)
    assert (group.owner, group.partition) == (topic.number, 1)
    assert group.desired_nodes() == (2, 3, 1)
    assert group.founding == group.desired == group.observed.voters == (7, 8, 9)


def test_creating_again_is_ok_with_equal_settings_only() -> None:
    cluster = Cluster(1, 2, 3)
    topic = cluster.topic()
    again = t.CreateTopic(
        name="default/t",
        partitions=1,
        replication_factor=3,
        settings=b"s",
        assignment=(3, 2, 1),
    )
    reply = cluster.ok(again, t.TopicCreated)
    assert (reply.topic_id, reply.already_existed) == (topic.topic_id, True)
    other = replace(again, settings=b"other")
    assert cluster.refused(other) == c.CatalogReason.ALREADY_EXISTS


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"name": "t"}, t.TopicReason.BAD_NAME),
        ({"name": "default/" + "x" * 201}, t.TopicReason.BAD_NAME),
        ({"name": "default/sp ace"}, t.TopicReason.BAD_NAME),
        ({"partitions": 0}, c.CatalogReason.BAD_CONFIG),
        ({"partitions": 1001}, c.CatalogReason.BAD_CONFIG),
        ({"replication_factor": 8}, c.CatalogReason.BAD_CONFIG),
        ({"replication_factor": 4}, c.CatalogReason.NOT_ENOUGH_NODES),
        ({"settings": bytes(16 * 1024 + 1)}, c.CatalogReason.BAD_CONFIG),
        ({"assignment": (1, 2)}, c.CatalogReason.BAD_REQUEST),
        ({"assignment": (1, 2, 2)}, c.CatalogReason.BAD_REQUEST),
        ({"assignment": (1, 2, 9)}, c.CatalogReason.STALE),
    ],
)
def test_a_wrong_topic_is_refused(change: dict[str, object], reason: c.CatalogReason) -> None:
    good = t.CreateTopic(
        name="default/t", partitions=1, replication_factor=3, settings=b"", assignment=(1, 2, 3)
    )
    assert Cluster(1, 2, 3).refused(replace(good, **change)) == reason  # type: ignore[arg-type]


@pytest.mark.longer
def test_topics_beyond_the_limit_of_partitions_are_refused() -> None:
    cluster = Cluster(1)
    per_topic = tm.PARTITIONS_PER_TOPIC_MAX
    for number in range(m.PARTITIONS_MAX // per_topic):
        cluster.topic(f"default/t{number}", *([(1,)] * per_topic))
    one_more = t.CreateTopic(
        name="default/x", partitions=1, replication_factor=1, settings=b"", assignment=(1,)
    )
    assert cluster.refused(one_more) == c.CatalogReason.QUOTA


def test_a_deleted_topic_leaves_nothing_in_the_catalog() -> None:
    """Also while a node is down and still has it: what was deleted must not use up the limits."""
    cluster = Cluster(1, 2, 3)
    topic = cluster.topic()
    cluster.ok(t.DeleteTopic(topic_id=topic.topic_id), c.Done)
    cluster.ok(t.DeleteTopic(topic_id=topic.topic_id), c.Done)
    assert cluster.catalog.group(2) is None
    assert [g.group_id for g, _ in cluster.catalog.replicas_on(2, "a2")] == [1]
    assert cluster.catalog.replica_count == 3, "those of the controller"


def test_a_topic_created_again_is_another_topic() -> None:
    cluster = Cluster(1, 2, 3)
    first = cluster.topic()
    cluster.ok(t.DeleteTopic(topic_id=first.topic_id), c.Done)
    second = cluster.topic()
    assert second.topic_id != first.topic_id
    assert not set(second.group_ids) & set(first.group_ids)
    alter = t.AlterTopic(topic_id=first.topic_id, settings_version=1, settings=b"x")
    assert cluster.refused(alter) == t.TopicReason.TOPIC_REPLACED
    unknown = replace(alter, topic_id="t99-0")
    assert cluster.refused(unknown) == t.TopicReason.TOPIC_NOT_FOUND


def test_settings_change_at_the_version_they_were_read_at() -> None:
    cluster = Cluster(1, 2, 3)
    topic = cluster.topic()
    alter = t.AlterTopic(topic_id=topic.topic_id, settings_version=1, settings=b"new")
    assert cluster.ok(alter, t.TopicAltered).settings_version == 2
    assert cluster.ok(alter, t.TopicAltered).settings_version == 2
    assert cluster.refused(replace(alter, settings=b"newer")) == c.CatalogReason.STALE


def test_another_replication_factor_starts_an_operation() -> None:
    cluster = Cluster(1, 2, 3)
    topic = cluster.topic()
    alter = t.AlterTopic(
        topic_id=topic.topic_id, settings_version=1, settings=b"s", replication_factor=1
    )
    first = cluster.ok(alter, t.TopicAltered)
    second = cluster.ok(replace(alter, settings_version=2, replication_factor=2), t.TopicAltered)
    operations = [cluster.catalog.operation(r.operation_id) for r in (first, second)]
    assert [o.state for o in operations if o] == [
        m.OperationState.CANCELLED,
        m.OperationState.RUNNING,
    ]
    four = replace(alter, settings_version=3, replication_factor=4)
    assert cluster.refused(four) == c.CatalogReason.NOT_ENOUGH_NODES


# ----------------------------------------------------------------------------------- subscriptions


def test_subscriptions_live_and_die_with_their_topic() -> None:
    cluster = Cluster(1, 2, 3)
    topic = cluster.topic()
    create = t.CreateSubscription(
        topic_id=topic.topic_id, name="s", kind=tm.SubscriptionKind.QUEUE, settings=b"q", start=b"0"
    )
    first = cluster.ok(create, t.SubscriptionCreated)
    again = cluster.ok(replace(create, start=b"9"), t.SubscriptionCreated)
    assert (again.subscription_id, again.already_existed) == (first.subscription_id, True)
    stream = replace(create, kind=tm.SubscriptionKind.STREAM)
    assert cluster.refused(stream) == c.CatalogReason.ALREADY_EXISTS
    assert cluster.refused(replace(create, name="")) == t.TopicReason.BAD_NAME
    alter = t.AlterSubscription(
        subscription_id=first.subscription_id, settings_version=1, settings=b"p"
    )
    assert cluster.ok(alter, t.SubscriptionAltered).settings_version == 2
    assert cluster.refused(replace(alter, settings=b"r")) == c.CatalogReason.STALE
    cluster.ok(t.DeleteTopic(topic_id=topic.topic_id), c.Done)
    assert cluster.catalog.subscription_by_id(first.subscription_id) is None
    assert cluster.refused(create) == t.TopicReason.TOPIC_REPLACED


def test_a_subscription_created_again_is_another_one() -> None:
    cluster = Cluster(1, 2, 3)
    topic = cluster.topic()
    create = t.CreateSubscription(
        topic_id=topic.topic_id, name="s", kind=tm.SubscriptionKind.STREAM, settings=b""
    )
    first = cluster.ok(create, t.SubscriptionCreated)
    cluster.ok(t.DeleteSubscription(subscription_id=first.subscription_id), c.Done)
    second = cluster.ok(create, t.SubscriptionCreated)
    assert second.subscription_id != first.subscription_id
    gone = t.DeleteSubscription(subscription_id=first.subscription_id)
    assert cluster.refused(gone) == t.TopicReason.SUBSCRIPTION_NOT_FOUND


def test_a_deleted_subscription_is_told_from_one_that_is_not_known_yet() -> None:
    ahead, behind = Cluster(1, 2, 3), Cluster(1, 2, 3)
    topic = ahead.topic()
    assert behind.topic() == topic
    create = t.CreateSubscription(
        topic_id=topic.topic_id, name="s", kind=tm.SubscriptionKind.STREAM, settings=b""
    )
    made = ahead.ok(create, t.SubscriptionCreated).subscription_id
    assert not ahead.catalog.is_deleted(made)
    assert not behind.catalog.is_deleted(made)
    ahead.ok(t.DeleteSubscription(subscription_id=made), c.Done)
    assert ahead.catalog.is_deleted(made)
    assert not behind.catalog.is_deleted(made)
    for strange in ("", "s", "another", "s-"):
        assert not ahead.catalog.is_deleted(strange)


# --------------------------------------------------------------------------------------- producers


def test_producer_ids_rise_and_names_keep_theirs() -> None:
    cluster = Cluster(1)
    first = cluster.ok(t.AllocateProducerIds(count=1000), t.ProducerIdsAllocated)
    named = cluster.ok(t.OpenNamedProducer(name="default/etl"), t.NamedProducerOpened)
    second = cluster.ok(t.AllocateProducerIds(count=1), t.ProducerIdsAllocated)
    assert (first.first, named.producer_id, named.epoch, second.first) == (1, 1001, 1, 1002)
    again = cluster.ok(t.OpenNamedProducer(name="default/etl"), t.NamedProducerOpened)
    assert (again.producer_id, again.epoch) == (1001, 2)
    assert cluster.refused(t.AllocateProducerIds(count=0)) == c.CatalogReason.BAD_REQUEST
    assert cluster.refused(t.OpenNamedProducer(name="etl")) == t.TopicReason.BAD_NAME


def test_a_name_whose_epochs_are_used_up_gets_another_id() -> None:
    cluster = Cluster(1)
    old = cluster.ok(t.OpenNamedProducer(name="default/etl"), t.NamedProducerOpened).producer_id
    known = cluster.catalog.producer_by_id(old)
    assert known is not None
    cluster.catalog.put(replace(known, epoch=tm.EPOCH_MAX))
    new = cluster.ok(t.OpenNamedProducer(name="default/etl"), t.NamedProducerOpened)
    assert (new.producer_id, new.epoch) == (old + 1, 1)
    assert cluster.catalog.producer_by_id(old) is None
    assert cluster.catalog.producer_count == 1
