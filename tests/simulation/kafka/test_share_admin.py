"""Checks the members, offsets and configs of share groups, and the queues behind them."""

import asyncio
import zlib

import pytest
from kafka.protocol import admin as wire

from node.base.rpc.backup_methods import EXPORT_CATALOG
from node.base.rpc.errors import RequestRefused
from node.delivery.kafka_groups.configs import group_settings
from node.protocols.kafka.admin.acl_bindings import Operation
from node.store.metadata.objects.model import GROUP_KIND
from node.v1.backup_pb2 import ExportCatalogRequest
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import messaging_pb2 as messaging
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.backup.harness import BackupScene
from tests.simulation.events.harness import events
from tests.simulation.groups.harness import SimulatedMember
from tests.simulation.kafka.harness import KafkaCluster, with_kafka
from tests.simulation.kafka.records import TOPIC, batch_of, produce
from tests.simulation.kafka.share_admin import GROUP, ShareAdmin, code
from tests.simulation.kafka.test_logins import plain, with_kafka_logins
from tests.simulation.mirrors.harness import two_sites

QUEUE = {"topic": TOPIC, "name": GROUP}


with_shares = with_kafka(nodes=1)


async def filled(cluster, partitions=1, topic=TOPIC):
    await (client := cluster.connect()).create_topic(topic, partitions)
    await add_records(client, topic)
    return ShareAdmin(cluster)


async def add_records(client, topic=TOPIC):
    assert isinstance(await produce(client, batch_of(b"a", b"b", b"c"), topic=topic), int)


async def queue_of(cluster, topic=TOPIC):
    request = pb.DescribeSubscriptionRequest(topic=topic, name=GROUP)
    return await api_of(cluster).admin.describe_subscription(request, ANYONE)


async def lease_one(cluster, **fields):
    request = messaging.PullRequest(
        topic=TOPIC, subscription=GROUP, request_id="1", max_records=1, **fields
    )
    await api_of(cluster).receive(request, ANYONE)


@pytest.mark.longer
@with_shares
async def test_a_group_is_a_queue_that_begins_where_its_config_says(cluster):
    group = await filled(cluster, 2)
    assert await group.beat() == [0, 1]
    config = (await queue_of(cluster)).subscription.config
    assert (config.lease_ms, config.failed_attempts_max, config.retry_delay_ms) == (30_000, 5, 0)
    await asyncio.sleep(20)
    await add_records(cluster.connect())
    await lease_one(cluster)
    assert await group.offsets() == [(3, 3), (0, 0)]
    shown = await api_of(cluster).admin.describe_consumer_group(
        pb.DescribeConsumerGroupRequest(name=GROUP), ANYONE
    )
    assert (shown.group.type, shown.group.state, shown.group.lag_records) == ("share", "Stable", 3)
    assert [one.partitions for one in shown.members[0].assignment] == [[0, 1]]
    for start, first in (("earliest", (0, 6)), ("by_duration:PT10S", (3, 3))):
        other = ShareAdmin(cluster, start)
        assert await other.configure(share_auto_offset_reset=start) == "NONE"
        await other.beat()
        assert (await other.offsets())[0] == first


@pytest.mark.longer
@with_shares
async def test_configs_change_only_the_settings_that_they_name_and_outlast_the_group(cluster):
    async def settings(topic=TOPIC):
        config = (await queue_of(cluster, topic)).subscription.config
        return config.lease_ms, config.failed_attempts_max, config.dead_letter_topic

    group = await filled(cluster)
    await filled(cluster, topic="failed")
    await group.beat("a", TOPIC, "failed")
    own = {"config": {"lease_ms": 7_000}, "update_mask": {"paths": ["lease_ms"]}}
    await api_of(cluster).admin.alter_subscription(
        pb.AlterSubscriptionRequest(**QUEUE, **own), ANYONE
    )
    given = {"share_delivery_count_limit": 3, "errors_deadletterqueue_topic_name": "failed"}
    assert await group.configure(**given) == "NONE"
    assert [await settings(), await settings("failed")] == [
        (7_000, 3, "default/failed"),
        (30_000, 3, ""),
    ]
    assert await group.configure(share_session_timeout_ms=4_000) == "INVALID_CONFIG"
    assert await group.configure(share_isolation_level="read_uncommitted") == "NONE"
    (ignored,) = await events(api_of(cluster), operation="IgnoredSetting")
    assert ignored.detail == "share.isolation.level has no effect"
    given = {"share_session_timeout_ms": 4_000, "share_heartbeat_interval_ms": 1_000}
    assert await group.configure(wire.AlterConfigsRequest, **given) == "NONE"
    assert await settings() == (30_000, 5, "")
    await group.beat()
    assert group.answer.heartbeat_interval_ms == 1_000
    await asyncio.sleep(5)
    assert await group.delete() == "NONE"
    assert len(await group.configs()) == 2
    assert await group.configure(**dict.fromkeys(given)) == "NONE"
    listed = await cluster.connect().call(wire.ListConfigResourcesRequest(resource_types=[32]), 1)
    assert (code(listed), listed.config_resources) == ("NONE", [])


@pytest.mark.longer
@with_shares
async def test_offsets_are_reset_and_deleted_only_while_nobody_consumes(cluster):
    group = await filled(cluster, 2)
    assert await group.reset(1, 9, 0) == [
        "NONE",
        "OFFSET_OUT_OF_RANGE",
        "UNKNOWN_TOPIC_OR_PARTITION",
    ]
    await group.beat()
    changes = [await group.reset(0), await group.delete_offsets(), await group.delete()]
    assert changes == ["NON_EMPTY_GROUP"] * 3
    await group.leave()
    assert await group.offsets() == [(1, 2), (0, 0)]
    await lease_one(cluster, session_id="native", session_timeout_ms=6_000)
    assert [await group.delete_offsets(), await group.delete()] == ["NON_EMPTY_GROUP"] * 2
    await asyncio.sleep(10)
    assert [await group.delete_offsets(), await group.offsets()] == ["NONE", []]
    assert await group.delete_offsets() == "UNKNOWN_TOPIC_OR_PARTITION"
    await group.reset(0)
    assert [await group.delete(), await group.delete()] == ["NONE", "GROUP_ID_NOT_FOUND"]
    await SimulatedMember(cluster, GROUP).commit(2)
    assert [await group.beat(), await group.reset(0)] == ["GROUP_ID_NOT_FOUND"] * 2


@pytest.mark.longer
@with_shares
async def test_an_operator_cannot_move_the_queue_under_its_members(cluster):
    group, admin = await filled(cluster), api_of(cluster).admin
    await group.reset(0)
    await group.beat()
    seek = pb.SeekRequest(topic=TOPIC, subscription=GROUP, start={"offset": 1})
    purge = pb.PurgeRequest(topic=TOPIC, subscription=GROUP)
    for change, request in ((admin.seek, seek), (admin.purge, purge)):
        with pytest.raises(RequestRefused, match="members of a Kafka share group") as refused:
            await change(request, ANYONE)
        assert refused.value.reason == "OPERATION_CONFLICT"
    assert await group.offsets() == [(0, 3)]
    purge.keep_sessions = True
    assert (await admin.purge(purge, ANYONE)).purged_records == 3
    await group.leave()
    await admin.seek(seek, ANYONE)
    assert await group.offsets() == [(1, 2)]


@pytest.mark.exhaustive
@with_shares
async def test_an_abandoned_group_keeps_its_queue_and_goes_with_its_topic(cluster):
    group = await filled(cluster)
    await group.beat()
    await asyncio.sleep(800)
    await add_records(cluster.connect())
    assert [(await group.described()).group_state, await group.offsets()] == ["Empty", [(3, 3)]]
    await api_of(cluster).admin.delete_topic(pb.DeleteTopicRequest(name=TOPIC), ANYONE)
    await asyncio.sleep(130)
    assert code(await group.described()) == "GROUP_ID_NOT_FOUND"


@pytest.mark.exhaustive
@with_shares(nodes=3)
async def test_a_partition_without_a_leader_delays_no_member_and_gets_its_queue_later(cluster):
    await cluster.connect().create_topic(TOPIC, 3, replication_factor=1)
    group = ShareAdmin(cluster)
    await group.described()
    await cluster.nodes[3].crash()
    await asyncio.sleep(5)
    assert await group.beat() == [0, 1, 2]
    cluster.nodes[3].start()
    await asyncio.sleep(10)
    for partition in range(3):
        await produce(cluster.connect(), batch_of(b"a"), partition=partition)
    assert [one.backlog_records for one in (await queue_of(cluster)).partitions] == [1] * 3
    await lease_one(cluster)
    assert await group.offsets() == [(0, 1)] * 3


@pytest.mark.exhaustive
@with_shares(nodes=3)
async def test_members_keep_their_partitions_when_any_node_fails(cluster):
    async def assignments():
        return [await group.beat(member) for member in "abc"]

    group = await filled(cluster, 2)
    await assignments()
    before, epochs = await assignments(), dict(group.epochs)
    assert sorted(n for numbers in before for n in numbers) == [0, 0, 1, 1]
    for node in cluster.nodes.values():
        await node.crash()
        await asyncio.sleep(5)
        assert (await assignments(), group.epochs) == (before, epochs)
        node.start()
        await asyncio.sleep(3)


@pytest.mark.longer
@two_sites(nodes=1, kind=KafkaCluster)
async def test_a_backup_has_groups_with_their_configs(source, target):
    group, copy = await filled(source.cluster), ShareAdmin(target.cluster)
    await group.configure(share_delivery_count_limit=3)
    await group.reset(1)
    await group.beat()
    scene = BackupScene(source.cluster, source.client)
    await scene.create()
    request = ExportCatalogRequest(table="objects")
    rows = (await source.call(EXPORT_CATALOG, request)).rows.objects
    (record,) = (zlib.decompress(row.value) for row in rows if row.kind == GROUP_KIND)
    assert source.catalog.cluster_id.encode() not in record  # That id is a secret.
    await scene.restore(target.client)
    assert await copy.configs() == {"share.delivery.count.limit": "3"}
    assert [(await copy.described()).group_state, await copy.offsets()] == ["Empty", [(1, 2)]]


@pytest.mark.longer
@pytest.mark.parametrize("pattern", ["", "^orders$"])
@two_sites(nodes=1, kind=KafkaCluster)
async def test_a_mirror_copies_groups_with_their_configs(source, standby, *, pattern):
    group, copy = await filled(source.cluster), ShareAdmin(standby.cluster)
    for one in (group, ShareAdmin(source.cluster, "future")):
        await one.configure(share_delivery_count_limit=3)
    await standby.mirror(pattern=pattern)
    await standby.caught_up()
    await group.reset(1)
    await standby.caught_up()
    assert group_settings(standby.catalog, "future").share_delivery_count_limit == (
        5 if pattern else 3
    )
    assert await copy.beat() == "POLICY_VIOLATION"
    await standby.promote()
    assert await copy.configs() == {"share.delivery.count.limit": "3"}
    assert [await copy.beat(), await copy.offsets()] == [[0], [(1, 2)]]


@pytest.mark.longer
@with_kafka_logins
async def test_each_request_needs_its_right(cluster, setup):
    async def user(name, *rights):
        await setup.user(name, *rights)
        client, _ = await plain(cluster, name, setup.tokens[name].secret)
        return ShareAdmin(cluster, client=client)

    denied, limit = "GROUP_AUTHORIZATION_FAILED", {"share_delivery_count_limit": 3}
    await setup.topic(TOPIC)
    ada, bob = await user("ada", f"consume {TOPIC}"), await user("bob", "consume other")
    cyd = await user("cyd", f"admin {TOPIC}")
    dan = await user("dan", f"alter_configs consumer-group:{GROUP}")
    assert [await one.configure(**limit) for one in (ada, cyd, dan)] == [denied, denied, "NONE"]
    assert await dan.configure(errors_deadletterqueue_topic_name="other") == denied
    assert await bob.reset(0) == ["TOPIC_AUTHORIZATION_FAILED"]
    assert await ada.beat() == [0]
    assert (await ada.described()).authorized_operations == {Operation.READ, Operation.DESCRIBE}
    assert len((await cyd.described()).authorized_operations) == 5
    await ada.leave()
    for call in (bob.beat, bob.offsets, bob.reset, bob.configs, ada.delete_offsets, ada.delete):
        assert await call() in (denied, "TOPIC_AUTHORIZATION_FAILED"), call
    listed = await ada.client.call(wire.ListConfigResourcesRequest(resource_types=[]), 1)
    assert code(listed) == "CLUSTER_AUTHORIZATION_FAILED"
    assert [await ada.reset(0), await ada.configure(**limit)] == [["NONE"], denied]
    # A reset would show records that the queue does not deliver.
    eve = await user("eve", f"consume {TOPIC} {GROUP}")
    assert await eve.reset(0) == ["TOPIC_AUTHORIZATION_FAILED"]
    fay = await user("fay", f"admin {TOPIC} {GROUP}")
    gus = await user("gus", f"read {TOPIC}", f"consume consumer-group:{GROUP}")
    assert [await fay.reset(0), await gus.reset(0)] == [["NONE"]] * 2
    assert [await cyd.configure(**limit), await cyd.delete_offsets()] == ["NONE"] * 2
    audit = (setup.folder / "audit").read_text()
    for operation in ("AlterGroupConfigs", "AlterShareGroupOffsets", "DeleteShareGroupOffsets"):
        assert operation in audit


@pytest.mark.longer
@pytest.mark.parametrize("right", ["admin cluster", "consume default/*"])
@with_kafka_logins
async def test_a_denied_topic_is_no_error_of_the_group(cluster, setup, *, right):
    await setup.topic(TOPIC)
    await setup.user("ada", right, f"deny read {TOPIC}")
    client, _ = await plain(cluster, "ada", setup.tokens["ada"].secret)
    ada = ShareAdmin(cluster, client=client)
    assert await ada.beat() == "TOPIC_AUTHORIZATION_FAILED"
    await setup.revoke("ada", f"deny read {TOPIC}")
    assert await ada.beat() == [0]
    await setup.grant("ada", f"deny read {TOPIC}")
    assert await ada.beat() == []
    await setup.revoke("ada", f"deny read {TOPIC}", right)
    assert await ada.beat() == []
    await setup.grant("ada", right)
    assert await ada.beat() == [0]
    await setup.grant("ada", f"deny read {TOPIC}", f"deny consume consumer-group:{GROUP}")
    assert await ada.beat() == "GROUP_AUTHORIZATION_FAILED"
