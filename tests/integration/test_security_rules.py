"""Calls every public RPC of a secured cluster anonymously, and with each level of rights."""

import asyncio
import importlib

import grpc
import pytest
import pytest_asyncio
from google.protobuf.message_factory import GetMessageClass

from node.base.rpc.errors import reason_of
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.tidy.source import ROOT

TOPIC = {"topic": "shop/jobs"}
QUEUE = {**TOPIC, "subscription": "queue"}
NAMED_QUEUE = {**TOPIC, "name": "queue"}
JOBS = {"namespace": "shop", "name": "jobs"}
BINDING = {"namespace": "shop", "bindings": [{"source": "jobs", "exchange": "jobs"}]}

# Each level is a user with one ACL entry: its action, topic and subscription.
LEVELS = {
    "authenticated": None,
    "describe queue": ("describe", "shop/jobs", "queue"),
    "consume queue": ("consume", "shop/jobs", "queue"),
    "admin queue": ("admin", "shop/jobs", "queue"),
    "describe topic": ("describe", "shop/jobs", ""),
    "produce topic": ("produce", "shop/jobs", ""),
    "consume topic": ("consume", "shop/jobs", ""),
    "admin topic": ("admin", "shop/jobs", ""),
    "admin elsewhere": ("admin", "shop/jobs2*", ""),
    "describe cluster": ("describe", "", ""),
    "admin cluster": ("admin", "", ""),
}
# These are exactly the levels that pass, by the least of them. All others must be denied.
ADMIN_CLUSTER = {"admin cluster"}
DESCRIBE_CLUSTER = ADMIN_CLUSTER | {"describe cluster"}
ADMIN_TOPIC = ADMIN_CLUSTER | {"admin topic"}
PRODUCE = ADMIN_TOPIC | {"produce topic"}
CONSUME_TOPIC = ADMIN_TOPIC | {"consume topic"}
DESCRIBE_TOPIC = DESCRIBE_CLUSTER | PRODUCE | CONSUME_TOPIC | {"describe topic"}
ADMIN_QUEUE = ADMIN_TOPIC | {"admin queue"}
CONSUME_QUEUE = ADMIN_QUEUE | CONSUME_TOPIC | {"consume queue"}
DESCRIBE_QUEUE = DESCRIBE_TOPIC | CONSUME_QUEUE | {"describe queue"}
EVERYONE = set(LEVELS)

# The topic does not exist, so the calls that are allowed fail later and change nothing.
RULES = {
    "OpenProducer": (PRODUCE, {"topics": ["shop/jobs"]}),
    "Produce": (PRODUCE, TOPIC),
    "ProduceStream": (PRODUCE, {"produce": TOPIC}),
    "Read": (CONSUME_TOPIC, TOPIC),
    "Commit": (CONSUME_QUEUE, QUEUE),
    "GetPositions": (DESCRIBE_QUEUE, QUEUE),
    "Consume": (CONSUME_QUEUE, {"open": QUEUE}),
    "Pull": (CONSUME_QUEUE, QUEUE),
    "Ack": (CONSUME_QUEUE, QUEUE),
    "CreateTopic": (ADMIN_TOPIC, {"name": "shop/jobs", "validate_only": True}),
    "AlterTopic": (ADMIN_TOPIC, {"name": "shop/jobs"}),
    "DeleteTopic": (ADMIN_TOPIC, {"name": "shop/jobs"}),
    "DescribeTopic": (DESCRIBE_TOPIC, {"name": "shop/jobs"}),
    "ListTopics": (EVERYONE, {}),
    "CreateSubscription": (ADMIN_QUEUE, NAMED_QUEUE),
    "AlterSubscription": (ADMIN_QUEUE, NAMED_QUEUE),
    "DeleteSubscription": (ADMIN_QUEUE, NAMED_QUEUE),
    "DescribeSubscription": (DESCRIBE_QUEUE, NAMED_QUEUE),
    "ListSubscriptions": (DESCRIBE_QUEUE, TOPIC),
    "GetMetadata": (DESCRIBE_QUEUE, {"topics": ["shop/jobs"]}),
    "ListOffsets": (DESCRIBE_QUEUE, TOPIC),
    "GetRecord": (CONSUME_TOPIC, TOPIC),
    "DeleteRecords": (ADMIN_TOPIC, TOPIC),
    "ListProducers": (DESCRIBE_TOPIC, TOPIC),
    "ListLeases": (DESCRIBE_QUEUE, QUEUE),
    "ReleaseLeases": (ADMIN_QUEUE, QUEUE),
    "ListSessions": (DESCRIBE_QUEUE, QUEUE),
    "KickSession": (ADMIN_QUEUE, QUEUE),
    "Seek": (ADMIN_QUEUE, QUEUE),
    "ListConsumerGroups": (EVERYONE, {}),
    "DescribeConsumerGroup": (EVERYONE, {"name": "unknown"}),
    "DeleteConsumerGroup": (EVERYONE, {"name": "unknown"}),
    "Purge": (ADMIN_QUEUE, QUEUE),
    "BrowseRecords": (CONSUME_QUEUE, QUEUE),
    "CancelRecords": (ADMIN_QUEUE, QUEUE),
    "Redrive": (ADMIN_TOPIC, {"dead_letter_topic": "shop/jobs", "source_topic": "shop/jobs"}),
    "SummarizeDeadLetters": (CONSUME_TOPIC, {"dead_letter_topic": "shop/jobs"}),
    "TraceRecord": (DESCRIBE_QUEUE, {**TOPIC, "partition": 0, "offset": 0}),
    "GetStatistics": (EVERYONE, {}),
    "GetStatisticsHistory": (EVERYONE, {}),
    "ListConnections": (EVERYONE, {}),
    "ListConsumers": (EVERYONE, {}),
    "DescribeConnection": (EVERYONE, {}),
    "CloseConnection": (ADMIN_CLUSTER, {}),
    "GetCluster": (DESCRIBE_CLUSTER, {}),
    "AddNode": (ADMIN_CLUSTER, {}),
    "DrainNode": (ADMIN_CLUSTER, {}),
    "RemoveNode": (ADMIN_CLUSTER, {}),
    "SetTransferLimit": (ADMIN_CLUSTER, {"bytes_per_s": 1}),
    "DeleteSetAside": (ADMIN_CLUSTER, {}),
    "OwnRemoteStore": (ADMIN_CLUSTER, {}),
    "MoveReplica": (ADMIN_CLUSTER, TOPIC),
    "TransferLeader": (ADMIN_CLUSTER, TOPIC),
    "RecoverPartition": (ADMIN_CLUSTER, TOPIC),
    "GetOperation": (DESCRIBE_CLUSTER, {"operation_id": "unknown"}),
    "CancelOperation": (ADMIN_CLUSTER, {"operation_id": "unknown"}),
    "ListOperations": (EVERYONE, {}),
    "ListEvents": (EVERYONE, {}),
    "DeclareExchange": (ADMIN_TOPIC, {**JOBS, "config": {"type": "EXCHANGE_TYPE_DIRECT"}}),
    "GetExchange": (DESCRIBE_TOPIC, JOBS),
    "ListExchanges": (EVERYONE, {}),
    "DeleteExchange": (ADMIN_TOPIC, JOBS),
    "DeclareQueue": (ADMIN_TOPIC, {**JOBS, "config": {"priority_max": 256}}),
    "GetQueue": (DESCRIBE_QUEUE, JOBS),
    "ListQueues": (EVERYONE, {}),
    "DeleteQueue": (ADMIN_TOPIC, JOBS),
    "PurgeQueue": (CONSUME_QUEUE, JOBS),
    "Bind": (ADMIN_TOPIC, BINDING),  # It needs both `consume` and `produce`.
    "Unbind": (ADMIN_TOPIC, BINDING),
    "ListBindings": (EVERYONE, {}),
    "Publish": (PRODUCE, {"namespace": "shop", "exchange": "jobs", "records": [{}]}),
    "OpenTransactionalProducer": (
        PRODUCE | CONSUME_QUEUE | {"admin elsewhere"},
        {"namespace": "shop", "transactional_id": "app"},
    ),
    "Transact": (PRODUCE, {"session": "s", "number": 1, "records": [TOPIC]}),
    "ListTransactions": (EVERYONE, {}),
    "DescribeTransaction": (EVERYONE, {"transaction_id": "1-1"}),
    "AbortTransaction": (EVERYONE, {"transaction_id": "1-1"}),
    "CreateSchedule": (PRODUCE, {**TOPIC, "record": {}}),
    "ListSchedules": (EVERYONE, {}),
    "CancelSchedule": (EVERYONE, {"schedule_id": "unknown"}),
    "SetPolicy": (ADMIN_CLUSTER, {"policy": {"namespace": "shop"}}),
    "DeletePolicy": (ADMIN_CLUSTER, {"namespace": "shop", "name": "unknown"}),
    "ListPolicies": (EVERYONE, {}),
    "GetEffectiveSettings": (DESCRIBE_QUEUE, QUEUE),
    "PreviewAlteration": (ADMIN_QUEUE, {"subscription": NAMED_QUEUE}),
    "PreviewRemoval": (ADMIN_QUEUE, {"purge": QUEUE}),
    "CreateMirror": (ADMIN_CLUSTER, {}),
    "GetMirror": (DESCRIBE_CLUSTER, {"name": "unknown"}),
    "ListMirrors": (DESCRIBE_CLUSTER, {}),
    "AlterMirror": (ADMIN_CLUSTER, {"name": "unknown"}),
    "PreviewMirrorAlteration": (ADMIN_CLUSTER, {"alteration": {"name": "unknown"}}),
    "PromoteMirror": (ADMIN_CLUSTER, {"name": "unknown"}),
    "DeleteMirror": (ADMIN_CLUSTER, {"name": "unknown"}),
    "ListMqttSessions": (EVERYONE, {}),
    "DescribeMqttSession": (DESCRIBE_CLUSTER, {"namespace": "shop", "client_id": "unknown"}),
    "DeleteMqttSession": (ADMIN_CLUSTER, {"namespace": "shop", "client_id": "unknown"}),
    "ListRetainedMessages": (ADMIN_CLUSTER, {"namespace": "shop"}),
    "DeleteRetainedMessages": (ADMIN_CLUSTER, {"namespace": "shop", "topic_filter": "#"}),
    "SetMqttMapping": (ADMIN_CLUSTER, {"mapping": {**TOPIC, "topic_filter": "#"}}),
    "DeleteMqttMapping": (ADMIN_CLUSTER, {"mapping": {**TOPIC, "topic_filter": "#"}}),
    "ListMqttMappings": (EVERYONE, {}),
    "WhoAmI": (EVERYONE, {}),
    "CreateUser": (ADMIN_CLUSTER, {}),
    "AlterUser": (ADMIN_CLUSTER, {"name": "unknown"}),
    "DeleteUser": (ADMIN_CLUSTER, {"name": "unknown"}),
    "ListUsers": (ADMIN_CLUSTER, {}),
    "CreateToken": (ADMIN_CLUSTER, {"user": "unknown"}),
    "RevokeToken": (ADMIN_CLUSTER, {"token_id": "unknown"}),
    "ListTokens": (ADMIN_CLUSTER, {"user": "unknown"}),
    "GrantAccess": (ADMIN_CLUSTER, {}),
    "RevokeAccess": (ADMIN_CLUSTER, {}),
    "ListAcls": (ADMIN_CLUSTER, {}),
    "SetQuota": (ADMIN_CLUSTER, {}),
    "ListQuotas": (ADMIN_CLUSTER, {}),
}
METHODS = [
    method
    for proto in sorted((ROOT / "proto/quorumq/v1").glob("*.proto"))
    for service in importlib.import_module(
        f"quorumq.v1.{proto.stem}_pb2"
    ).DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
# These show that the service handled the request.
SERVED = ("OK", "BAD_NAME", "BAD_REQUEST", "BAD_CONFIG", "NOT_FOUND")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def secured():
    """Yields a channel to a secured node, and the token of each level."""
    async with LocalCluster(1, secure=True) as cluster:
        tokens = {}
        async with await connect(cluster.servers, **cluster.client_options) as client:
            for level, right in LEVELS.items():
                user = level.replace(" ", "-")
                await client.security.create_user(user)
                if right is not None:
                    action, topic, subscription = right
                    await client.security.grant(
                        user, action, topic=topic, subscription=subscription, cluster=not topic
                    )
                tokens[level] = (await client.security.create_token(user)).secret
        credentials = grpc.ssl_channel_credentials(cluster.tls.ca_file.read_bytes())
        with grpc.secure_channel(cluster.servers, credentials) as channel:
            yield channel, tokens


async def outcome(channel, method, fields, token):
    """Returns the reason with which one request fails, or OK."""
    requests = [GetMessageClass(method.input_type)(**fields)]
    # The channel is synchronous, because grpc.aio reports INTERNAL if the answer beats a write.
    call = channel.stream_stream(
        f"/{method.containing_service.full_name}/{method.name}",
        lambda request: request.SerializeToString(),
        GetMessageClass(method.output_type).FromString,
    )(
        iter(requests),
        metadata=[("authorization", f"Bearer {token}")] if token else [],
        timeout=30,
    )
    try:
        responses = await asyncio.to_thread(list, call)
    except grpc.RpcError as error:
        return dict(tuple(error.trailing_metadata())).get("quorumq-reason", error.code().name)
    if method.name == "ProduceStream":
        return reason_of(responses[0].produced.error)
    return "OK"


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
async def test_a_method_serves_exactly_the_callers_with_its_right(secured, method):
    assert method.name in RULES, "give the new method a rule in node/api, and add it to RULES"
    channel, tokens = secured
    allowed, fields = RULES[method.name]
    assert await outcome(channel, method, fields, None) == "UNAUTHENTICATED"
    for level, token in tokens.items():
        if "transactional_id" in fields:  # An id belongs to the first principal that opens it.
            fields = {**fields, "transactional_id": level}
        result = await outcome(channel, method, fields, token)
        assert result.endswith(SERVED if level in allowed else "PERMISSION_DENIED"), level


async def test_every_rule_has_a_method():
    assert sorted(RULES) == sorted(method.name for method in METHODS)
