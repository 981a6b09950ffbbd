"""Has the rows of Kafka's requests, and of the configs of its topics and groups."""

import re
from functools import partial

from kafka.protocol import admin as wire
from kafka.protocol import consumer

from node.protocols.kafka.admin.config_types import TOPIC_CONFIGS
from node.protocols.kafka.admin.group_configs import GROUP_CONFIGS
from node.protocols.kafka.errors import KafkaCode
from tests.simulation.kafka import admin, records, shares
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.share_admin import ShareAdmin
from tests.simulation.removals import table as t
from tests.simulation.removals.rpcs import confirm, over_grpc
from tests.simulation.removals.scenes import (
    LIMIT_MS,
    BareTopic,
    Condition,
    LargeTopic,
    Queue,
    Scene,
    Stream,
    Topic,
    UnroutedQueue,
    WaitingTopic,
)
from tests.simulation.removals.table import Protection, Refused, Row, Table

_QUERIES = ("Describe", "List", "ConsumerGroupDescribe", "ShareGroupDescribe")


class _ConsumerGroup(Stream):
    """Has the name of its topic, as a share group does."""

    lacks = Stream.lacks | Condition.PAUSED

    async def create(self):
        await _client(self).create_topic(self.name)
        await _commit(0, self)
        await self.find_subscription()


class _ShareGroup(Scene):
    async def create(self):
        await _client(self).create_topic(self.name)
        await _reset_share_group(0, self)
        await self.find_subscription()


def _client(scene, client_id="app"):
    return KafkaCluster.connect(scene.clients.cluster, client_id=client_id)


def _group(scene, client_id="app"):
    return ShareAdmin(scene.clients.cluster, scene.name, _client(scene, client_id))


def _check(code):
    """Takes the number or the name of an error."""
    name = code if isinstance(code, str) else KafkaCode(code).name
    if name != "NONE":
        raise Refused(name)


async def _delete_topic(scene):
    response = await _client(scene).call(wire.DeleteTopicsRequest(topic_names=[scene.name]), 5)
    (result,) = response.responses
    assert not result.error_code or re.search(t.PROTECTED, result.error_message)
    _check(result.error_code)


async def _delete_records(scene):
    kind = wire.DeleteRecordsRequest.DeleteRecordsTopic
    partition = kind.DeleteRecordsPartition(partition_index=0, offset=3)
    topics = [kind(name=scene.name, partitions=[partition])]
    request = wire.DeleteRecordsRequest(topics=topics, timeout_ms=5_000)
    (result,) = (await _client(scene).call(request, 2)).topics[0].partitions
    _check(result.error_code)
    scene.announced["low watermark"] = result.low_watermark


async def _create_again(scene):
    kind = wire.CreateTopicsRequest.CreatableTopic
    config = kind.CreatableTopicConfig(name="retention.ms", value=str(LIMIT_MS))
    topic = kind(name=scene.name, num_partitions=1, replication_factor=-1, configs=[config])
    response = await _client(scene).call(wire.CreateTopicsRequest(topics=[topic]), 7)
    _check(response.topics[0].error_code)


async def _add_partition(scene):
    topic = wire.CreatePartitionsRequest.CreatePartitionsTopic(name=scene.name, count=2)
    request = wire.CreatePartitionsRequest(topics=[topic], timeout_ms=9_000)
    _check((await _client(scene).call(request, 3)).results[0].error_code)


async def _produce(scene):
    outcome = await records.produce(_client(scene), records.batch_of(b"99"), topic=scene.name)
    _check("NONE" if isinstance(outcome, int) else outcome)


async def _commit(offset, scene, client_id="app"):
    kind = consumer.OffsetCommitRequest.OffsetCommitRequestTopic
    partition = kind.OffsetCommitRequestPartition(partition_index=0, committed_offset=offset)
    topics = [kind(name=scene.name, partitions=[partition])]
    request = consumer.OffsetCommitRequest(
        group_id=scene.name, member_id="", generation_id_or_member_epoch=-1, topics=topics
    )
    group = _group(scene, client_id)
    _check((await group.call(request, 8, lambda r: r.topics[0].partitions[0])).error_code)


async def _delete_offsets(scene):
    kind = consumer.OffsetDeleteRequest.OffsetDeleteRequestTopic
    topic = kind(name=scene.name, partitions=[kind.OffsetDeleteRequestPartition(partition_index=0)])
    request = consumer.OffsetDeleteRequest(group_id=scene.name, topics=[topic])
    response = await _group(scene).call(request, 0)
    _check(response.error_code or response.topics[0].partitions[0].error_code)


async def _delete_group(scene):
    _check(await _group(scene).delete())


def _delete_group_natively(scene):
    return confirm(over_grpc, scene, "DeleteConsumerGroup", name=scene.name)


async def _reset_share_group(offset, scene):
    result = await _group(scene).reset(offset, topic=scene.name)
    _check(result if isinstance(result, str) else result[0])


async def _delete_share_offsets(scene):
    _check(await _group(scene).delete_offsets(scene.name))


async def _acknowledge(kind, scene):
    await _group(scene).beat("a", scene.name)
    cluster, topics = scene.clients.cluster, (scene.name,)
    member = shares.ShareMember(cluster, _client(scene), group=scene.name, topics=topics)
    acquired = (await member.fetch())[:2]
    assert len(acquired) == (0 if scene.is_paused else 2), acquired
    scene.taken |= {one.offset for one in acquired}
    batches = shares.batches_of(dict.fromkeys(acquired, kind))
    _check(await member.acknowledge(acks_by_partition=batches, epoch=-1))


def _acknowledging(kind, note, removes):
    covers = "ShareGroupHeartbeat ShareFetch ShareAcknowledge"
    act = partial(_acknowledge, kind)
    return Row(covers, act, removes, note=note, on=(_ShareGroup,), protection=Protection.ALLOWS)


def _configs(configs, removes=t.nothing, *, on=(Topic, Queue), **options):
    async def act(scene):
        changes = [(name, admin.SET, str(value)) for name, value in configs.items()]
        _check(await admin.alter(_client(scene), *changes, name=scene.name))

    return Row(" ".join((*configs, "IncrementalAlterConfigs")), act, removes, on=on, **options)


async def _replace_configs(configs, scene):
    kind = wire.AlterConfigsRequest
    _check(await admin.alter(_client(scene), *configs, kind=kind, name=scene.name))


def _group_configs(configs):
    async def act(scene):
        _check(await _group(scene).configure(**configs))

    return Row(" ".join(configs), act, on=(_ShareGroup,))


def _requests_and_configs(clients):
    names = [route.name for route in clients.node.kafka.routes.values()]
    return [*(one for one in names if not one.startswith(_QUERIES)), *TOPIC_CONFIGS, *GROUP_CONFIGS]


_GROUPS = (_ConsumerGroup, _ShareGroup)
_first_three = t.only(0, 1, 2)
_committing = partial(Row, "OffsetCommit", on=(_ConsumerGroup,))

KAFKA = Table(
    "kafka",
    _requests_and_configs,
    [
        Row("DeleteTopics", _delete_topic, t.everything, on=(Topic, Queue)),
        Row("DeleteRecords", _delete_records, _first_three, on=(UnroutedQueue, Topic, Queue)),
        Row("CreateTopics", _create_again, on=(Topic, Queue), error="TOPIC_ALREADY_EXISTS"),
        Row("CreatePartitions", _add_partition, on=(Topic,), needs_space=True),
        Row("Produce", _produce, needs_space=True),
        _committing(partial(_commit, 3), _first_three, protection=Protection.ALLOWS),
        _committing(partial(_commit, 3, client_id="admin"), _first_three, note="by a tool"),
        Row(
            "OffsetCommit",
            partial(_commit, 8, client_id="admin"),
            t.everything,
            note="first",
            on=(WaitingTopic,),
        ),
        _committing(partial(_commit, 0, client_id="admin"), note="by a tool, to the start"),
        Row("OffsetDelete", _delete_offsets, t.everything, on=(_ConsumerGroup,)),
        Row("DeleteGroups", _delete_group, t.everything, on=_GROUPS),
        Row(
            "", _delete_group_natively, t.everything, note="the RPC DeleteConsumerGroup", on=_GROUPS
        ),
        Row(
            "AlterShareGroupOffsets",
            partial(_reset_share_group, 3),
            t.only(0, 1, 2, among=t.backlog),
            on=(_ShareGroup,),
        ),
        Row(
            "AlterShareGroupOffsets",
            partial(_reset_share_group, 8),
            t.everything,
            note="first",
            on=(WaitingTopic,),
        ),
        Row("DeleteShareGroupOffsets", _delete_share_offsets, t.everything, on=(_ShareGroup,)),
        _acknowledging(shares.ACCEPT, "accept", t.taken),
        _acknowledging(shares.REJECT, "reject", t.taken),
        _acknowledging(shares.RELEASE, "release", t.nothing),
        Row(
            "AlterConfigs",
            partial(_replace_configs, [("retention.ms", str(LIMIT_MS))]),
            t.waiting,
            on=(Topic, Queue),
        ),
        Row("AlterConfigs", partial(_replace_configs, []), note="defaults", on=(Topic, Queue)),
        _configs({"retention.ms": LIMIT_MS}, t.waiting),
        _configs({"retention.ms": 86_400_000}, note="long", on=(Topic,)),
        _configs({"retention.bytes": 1 << 20}, t.over_a_mebibyte, on=(LargeTopic,)),
        _configs(
            {"cleanup.policy": "compact"}, t.all_but_newest(1), on=(BareTopic,), needs_space=True
        ),
        _configs(
            {"cleanup.policy": "compact", "delete.retention.ms": 1, "min.compaction.lag.ms": 1},
            needs_space=True,
        ),
        _configs({"max.message.bytes": 1, "segment.ms": 1, "max.compaction.lag.ms": 1}),
        _group_configs({"share.auto.offset.reset": "latest", "share.delivery.count.limit": 2}),
        _group_configs({"errors.deadletterqueue.topic.name": "missing"}),
    ],
    {
        t.READS: "ApiVersions Metadata FindCoordinator Fetch OffsetFetch",
        t.CONNECTS: """SaslHandshake SaslAuthenticate JoinGroup SyncGroup Heartbeat LeaveGroup
            ConsumerGroupHeartbeat InitProducerId""",
        t.ACCESS: "CreateAcls DeleteAcls AlterClientQuotas AlterUserScramCredentials",
        t.TRANSACTS: "AddPartitionsToTxn AddOffsetsToTxn TxnOffsetCommit EndTxn WriteTxnMarkers",
        "It moves replicas or leaders with all their records.": """AlterPartitionReassignments
            AlterReplicaLogDirs ElectLeaders""",
        "It needs a remote store; see tests/simulation/tiering.": """remote.storage.enable
            remote.log.copy.disable remote.log.delete.on.disable local.retention.bytes
            local.retention.ms""",
        "It has no effect on stored records.": """compression.gzip.level compression.lz4.level
            compression.type compression.zstd.level errors.deadletterqueue.group.enable
            file.delete.delay.ms flush.messages flush.ms follower.replication.throttled.replicas
            index.interval.bytes internal.segment.bytes leader.replication.throttled.replicas
            max.decompressed.message.bytes message.timestamp.after.max.ms
            message.timestamp.before.max.ms message.timestamp.type min.cleanable.dirty.ratio
            min.insync.replicas preallocate remote.copy.lag.bytes remote.copy.lag.ms segment.bytes
            segment.index.bytes segment.jitter.ms unclean.leader.election.enable
            message.downconversion.enable message.format.version
            message.timestamp.difference.max.ms""",
        "It concerns only a group's members and their later deliveries.": """
            consumer.session.timeout.ms consumer.heartbeat.interval.ms share.session.timeout.ms
            consumer.assignment.interval.ms share.heartbeat.interval.ms share.isolation.level
            share.assignment.interval.ms share.record.lock.duration.ms
            share.partition.max.record.locks share.renew.acknowledge.enable
            errors.deadletterqueue.copy.record.enable""",
    },
    f"POLICY_VIOLATION|OPERATION_CONFLICT.*{t.PROTECTED}",
)
