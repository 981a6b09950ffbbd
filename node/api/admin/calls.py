"""Lists the administrative calls, each with the permission that it needs.

`query`, `change` and `download` of Admission turn a handler and its access rules into a call. A
change is audited, and a download counts against the caller's quota. An `AccessRule` names an action
and the request's fields for the topic (by default `topic`) and the subscription. With None as its
action, it only adds the caller's namespace to the topic's name.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from cluster.controller.model import OperationKind
from node.api.access import dead_letter_rights, failure_reasons
from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.authors import authorship_of
from node.api.access.queue_rights import forwarding_rights
from node.api.access.rules import (
    ADMIN_CLUSTER,
    ALTER_CLUSTER,
    AUTHENTICATED,
    CONSUME,
    CREATE_TOPIC,
    DELETE_TOPIC,
    DESCRIBE_CLUSTER,
    DESCRIBE_OFFSETS,
    DESCRIBE_SUBSCRIPTION,
    IMPORT_ALL,
    READ_TOPIC,
    AccessRule,
    denied,
)
from node.api.access.trace_access import redact, trace_rule
from node.api.admin.connections.calls import ConnectionApi
from node.api.admin.problems.service import judged_cluster
from node.api.admin.redrives import sources_of
from node.api.admin.service import AdminService
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.declarations import find_subscription, find_topic, keeping_existing
from node.api.redis_streams.keys import StreamKeysApi
from node.api.topics.definitions import DefinitionsApi
from node.api.topics.group_deletion import delete_consumer_group
from node.api.topics.topology import TopologyApi
from node.base.rpc.call import Deadline
from node.delivery.dead_letters.selection import decode_arguments, only_queue_of
from node.messaging.routing.barrier import TopologyBarrier
from node.store.metadata.catalog_access import FRESH_S
from node.store.metadata.partition_router import full_name
from node.store.metadata.topics.declared_changes import ROUTE_PATHS
from node.store.metadata.topics.model import namespace_of
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import DeclareQueueRequest

_DESCRIBE_TOPIC = AccessRule(Action.DESCRIBE)
_DESCRIBE_BY_NAME = AccessRule(Action.DESCRIBE, "topic", "name")
_DELETE_RECORDS = AccessRule(Action.DELETE)
_ADMIN_SUBSCRIPTION = AccessRule(Action.ADMIN, "topic", "subscription")
_DEFINE_SUBSCRIPTION = AccessRule(Action.ADMIN, "topic", "name")
_CREATE_SUBSCRIPTION = AccessRule(Action.ADMIN, "topic", "name", amounts_to=(Action.CONSUME,))
_DEAD_LETTER_TARGET = AccessRule(Action.PRODUCE, "config.dead_letter_topic", is_optional=True)


class AdminApi:
    """Offers each RPC of admin.proto as `await api.admin.rpc_name(request, context)`."""

    def __init__(
        self,
        service: AdminService,
        admission: Admission,
        connections: ConnectionApi,
        barrier: TopologyBarrier,
    ) -> None:
        self._admission = admission
        self._catalog = admission.catalog
        self._catch_up = service.topology.catch_up
        self._sources_of = partial(sources_of, admission.catalog, service.dead_letters)
        self._disconnect = connections.disconnect_session
        self.list_connections = connections.list_connections
        self.list_consumers = connections.list_consumers
        self.describe_connection = connections.describe_connection
        self.close_connection = connections.close_connection
        self.topology = TopologyApi(service.topology, admission)
        self.definitions = DefinitionsApi(service, admission)
        self.stream_keys = StreamKeysApi(service, admission, self.topology, barrier)
        self._add_topic_calls(service, admission)
        self._add_subscription_calls(service, admission)
        self._add_cluster_calls(service, admission)
        self._add_monitoring_calls(service, admission)

    def _add_topic_calls(self, service: AdminService, admission: Admission) -> None:
        query = admission.query
        change = admission.change
        topics = service.topics
        partitions = service.partitions
        self.create_topic = keeping_existing(
            change("CreateTopic", topics.create_topic, CREATE_TOPIC),
            query(
                "FindTopic",
                partial(find_topic, topics.access),
                AccessRule(None, "name"),
                _declared_topic_rule,
            ),
        )
        self.alter_topic = change(
            "AlterTopic", topics.alter_topic, AccessRule(None, "name"), _alter_topic_rule
        )
        self.delete_topic = change("DeleteTopic", topics.delete_topic, DELETE_TOPIC)
        self.describe_topic = query(
            "DescribeTopic",
            partial(self._describe_topic, service),
            AccessRule(Action.DESCRIBE, "name"),
        )
        self.list_topics = query("ListTopics", service.listings.list_topics, AUTHENTICATED)
        self.get_metadata = query(
            "GetMetadata",
            service.metadata.get_metadata,
            AccessRule(
                Action.DESCRIBE,
                "topics",
                is_optional=True,
                via_subscription=True,
                is_for_sending=True,
            ),
        )
        self.list_offsets = query("ListOffsets", partitions.list_offsets, DESCRIBE_OFFSETS)
        self.get_record = admission.download("GetRecord", partitions.get_record, READ_TOPIC)
        self.delete_records = change(
            "DeleteRecords", partial(_delete_records, service), _DELETE_RECORDS
        )
        self.list_producers = query("ListProducers", partitions.list_producers, _DESCRIBE_TOPIC)

    def _add_subscription_calls(self, service: AdminService, admission: Admission) -> None:
        query = admission.query
        change = admission.change
        subscriptions = service.subscriptions
        consumers = service.consumers
        records = service.records
        self.create_subscription = keeping_existing(
            change(
                "CreateSubscription",
                subscriptions.create_subscription,
                _CREATE_SUBSCRIPTION,
                _DEAD_LETTER_TARGET,
            ),
            query("FindSubscription", partial(find_subscription, subscriptions), _DESCRIBE_BY_NAME),
        )
        self.alter_subscription = change(
            "AlterSubscription",
            subscriptions.alter_subscription,
            _DEFINE_SUBSCRIPTION,
            _DEAD_LETTER_TARGET,
            self._route_rule,
        )
        self.delete_subscription = change(
            "DeleteSubscription", subscriptions.delete_subscription, _DEFINE_SUBSCRIPTION
        )
        self.describe_subscription = query(
            "DescribeSubscription", partial(_describe_subscription, service), _DESCRIBE_BY_NAME
        )
        self.list_subscriptions = query(
            "ListSubscriptions",
            service.listings.list_subscriptions,
            AccessRule(Action.DESCRIBE, is_optional=True, via_subscription=True),
        )
        self.list_leases = query("ListLeases", consumers.list_leases, DESCRIBE_SUBSCRIPTION)
        self.release_leases = change("ReleaseLeases", consumers.release_leases, _ADMIN_SUBSCRIPTION)
        self.list_sessions = query("ListSessions", consumers.list_sessions, DESCRIBE_SUBSCRIPTION)
        kick_session = partial(consumers.kick_session, disconnect=self._disconnect)
        self.kick_session = change("KickSession", kick_session, _ADMIN_SUBSCRIPTION)
        self.seek = change("Seek", subscriptions.seek, _ADMIN_SUBSCRIPTION)
        self.purge = change("Purge", partial(_purge, service), _ADMIN_SUBSCRIPTION)
        self.browse_records = admission.download("BrowseRecords", records.browse_records, CONSUME)
        self.cancel_records = change(
            "CancelRecords", partial(_cancel_records, service), _ADMIN_SUBSCRIPTION
        )
        # `redrive` adds a last rule, which depends on the request, and so builds the call.
        self._start_redrive = partial(_start_redrive, service)
        self._redrive_rules = (
            AccessRule(None, "dead_letter_topic"),
            AccessRule(None, "selection.dead_letter_topic"),
            AccessRule(None, "source_topic"),
            _redrive_topic_rule,
            AccessRule(None, "allowed_topics"),
            dead_letter_rights.REDRIVE_DESTINATION,
            dead_letter_rights.redrive_body_rights,
        )

    def _add_monitoring_calls(self, service: AdminService, admission: Admission) -> None:
        async def trace_record(
            request: pb.TraceRecordRequest, context: RequestContext
        ) -> pb.TraceRecordResponse:
            response = await service.traces.trace_record(request, context)
            redact(response, context)
            return response

        query = admission.query
        download = admission.download
        self.trace_record = download("TraceRecord", trace_record, AccessRule(None), trace_rule)
        self.list_events = query("ListEvents", admission.events.list_events, AUTHENTICATED)
        groups = service.groups
        self.list_consumer_groups = query("ListConsumerGroups", groups.list_groups, AUTHENTICATED)
        self.describe_consumer_group = query(
            "DescribeConsumerGroup", groups.describe_group, AUTHENTICATED
        )
        self.delete_consumer_group = query(
            "DeleteConsumerGroup", partial(self._delete_group, service), AUTHENTICATED
        )
        self.get_statistics = query(
            "GetStatistics", partial(_get_statistics, service), AccessRule(None, "topics")
        )
        self.get_statistics_history = query(
            "GetStatisticsHistory", service.history.get_statistics_history, AccessRule(None)
        )
        # Reasons and origins are headers of the dead letters, and therefore content.
        self.summarize_dead_letters = download(
            "SummarizeDeadLetters",
            service.dead_letters.summarize,
            AccessRule(Action.CONSUME, "dead_letter_topic", "kept_by"),
        )

    def _add_cluster_calls(self, service: AdminService, admission: Admission) -> None:
        query = admission.query
        change = admission.change
        operations = service.operations
        self.get_cluster = query(
            "GetCluster", partial(judged_cluster, service.cluster), DESCRIBE_CLUSTER
        )
        self.add_node = change("AddNode", operations.add_node, ADMIN_CLUSTER)
        self.drain_node = change("DrainNode", operations.drain_node, ADMIN_CLUSTER)
        self.remove_node = change("RemoveNode", operations.remove_node, ADMIN_CLUSTER)
        self.delete_set_aside = change(
            "DeleteSetAside", service.cluster.delete_set_aside, ADMIN_CLUSTER
        )
        self.own_remote_store = change(
            "OwnRemoteStore", service.cluster.own_remote_store, ADMIN_CLUSTER
        )
        self.set_transfer_limit = change(
            "SetTransferLimit", service.cluster.transfers.set_transfer_limit, ADMIN_CLUSTER
        )
        # Placement affects the load of all topics, so a topic's administrator cannot change it.
        rules = AccessRule(None), ALTER_CLUSTER
        self.move_replica = change("MoveReplica", operations.move_replica, *rules)
        self.transfer_leader = change("TransferLeader", service.leaders.transfer_leader, *rules)
        self.recover_partition = change("RecoverPartition", operations.recover_partition, *rules)
        self.get_operation = query(
            "GetOperation",
            partial(_get_operation, service),
            partial(self._operation_rule, Action.DESCRIBE),
        )
        self.cancel_operation = change(
            "CancelOperation",
            operations.cancel_operation,
            partial(self._operation_rule, Action.ADMIN),
        )
        self.list_operations = query("ListOperations", operations.list_operations, AccessRule(None))

    async def _describe_topic(
        self, service: AdminService, request: pb.DescribeTopicRequest, context: RequestContext
    ) -> pb.DescribeTopicResponse:
        """Adds the denied sources for a caller who may list the deny entries that they reveal."""
        response = await service.partitions.describe_topic(request, context)
        topic = self._catalog.topic_by_id(response.topic.topic_id)
        if topic is not None and context.has(Permission(Action.ADMIN)):
            response.topic.denied_sources.extend(topic.denied_sources)
        return response

    async def _delete_group(
        self, service: AdminService, request: pb.DeleteConsumerGroupRequest, context: RequestContext
    ) -> pb.DeleteConsumerGroupResponse:
        """The coordinator checks the rights and passes the gate, but does not get the consent."""
        if request.consent:
            await self._admission.gate.check_call("DeleteConsumerGroup", request, context)
        return await delete_consumer_group(service.groups.groups, request, context)

    async def redrive(
        self, request: pb.RedriveRequest, context: RequestContext
    ) -> pb.RedriveResponse:
        """Starts a redrive. If it names no sources, they are looked up before authorization,
        because the search takes too long for an access rule."""
        operation = "PurgeDeadLetters" if request.discard else "Redrive"
        sources: list[str] = []
        if self._admission.is_enabled and _has_unnamed_sources(request):
            with AS_REFUSALS, await self._admission.admit(operation, context):
                if not context.has(dead_letter_rights.REDRIVE_ANYWHERE):
                    await self._catch_up(Deadline(FRESH_S))
                    name = request.dead_letter_topic or request.selection.dead_letter_topic
                    name = context.qualify(name)
                    # The search may read the topic. A rule denies any other caller.
                    if context.has(Permission(Action.ADMIN, name)):
                        sources = await self._sources_of(name, context)
        source_rule = partial(self._redrive_source_rule, sources)
        rules = *self._redrive_rules, source_rule
        call = self._admission.change(operation, self._start_redrive, *rules)
        return await call(request, context)

    def _redrive_source_rule(
        self, sources: list[str], request: pb.RedriveRequest, context: RequestContext
    ) -> Iterator[Permission]:
        """Confines a redrive without a source to the topics that use its dead-letter topic."""
        if _has_unnamed_sources(request) and not context.has(dead_letter_rights.REDRIVE_ANYWHERE):
            if not all(map(context.may_list, sources)):  # The denial must not name such a topic.
                who = context.principal.name
                name = request.dead_letter_topic or request.selection.dead_letter_topic
                raise denied(f"{who} lacks the right 'produce' on a source of {name}")
            request.allowed_topics.extend(sources)
        yield from dead_letter_rights.redrive_source_rights(request, context)

    def _route_rule(
        self, request: pb.AlterSubscriptionRequest, context: RequestContext
    ) -> Iterator[Permission]:
        if any(path in ROUTE_PATHS for path in request.update_mask.paths):
            name = full_name(context.qualify(request.topic))
            topic = self._catalog.topic_by_name(name)
            row = topic and self._catalog.subscription_by_name(topic.number, request.name)
            policy = pb.SubscriptionConfig.FromString(row.settings).policy if row else None
            declaration = DeclareQueueRequest(config=request.config.declared, policy=policy)
            yield from forwarding_rights(self._catalog, namespace_of(name), declaration)

    def _operation_rule(
        self,
        action: Action,
        request: pb.GetOperationRequest | pb.CancelOperationRequest,
        context: RequestContext,
    ) -> Iterator[Permission]:
        """Requires the action on the operation's topic, or on the cluster if it has none."""
        operation = self._catalog.operation(request.operation_id)
        topic_name = operation.owner_name if operation else ""
        is_redrive = operation is not None and operation.kind == OperationKind.REDRIVE
        queue = ""
        if operation and is_redrive:
            queue = only_queue_of(decode_arguments(operation.arguments))
        on_topic = Permission(action, topic_name or None, queue or None)
        # A denial names the cluster, so that it does not reveal the topic.
        yield on_topic if context.has(on_topic) else Permission(action, effects=(on_topic,))


async def _purge(
    service: AdminService, request: pb.PurgeRequest, context: RequestContext
) -> pb.PurgeResponse:
    response = await service.subscriptions.purge(request, context)
    response.warnings.extend(await service.held_space.warnings([request.topic], context))
    return response


async def _delete_records(
    service: AdminService, request: pb.DeleteRecordsRequest, context: RequestContext
) -> pb.DeleteRecordsResponse:
    response = await service.partitions.delete_records(request, context)
    warnings = await service.held_space.warnings([request.topic], context, only_obstacles=True)
    response.warnings.extend(warnings)
    return response


async def _cancel_records(
    service: AdminService, request: pb.CancelRecordsRequest, context: RequestContext
) -> pb.CancelRecordsResponse:
    response = await service.records.cancel_records(request, context)
    if request.waiting_dead_letters:
        response.warnings.extend(await service.held_space.warnings([request.topic], context))
    return response


async def _describe_subscription(
    service: AdminService, request: pb.DescribeSubscriptionRequest, context: RequestContext
) -> pb.DescribeSubscriptionResponse:
    response = await service.subscriptions.describe_subscription(request, context)
    failure_reasons.apply_to_description(response, context)
    return response


async def _get_statistics(
    service: AdminService, request: pb.GetStatisticsRequest, context: RequestContext
) -> pb.GetStatisticsResponse:
    response = await service.statistics.get_statistics(request, context)
    failure_reasons.apply_to_statistics(response, context)
    return response


async def _get_operation(
    service: AdminService, request: pb.GetOperationRequest, context: RequestContext
) -> pb.GetOperationResponse:
    """A purge of dead letters is an operation, so its final state carries the warnings."""
    response = await service.operations.get_operation(request, context)
    operation = response.operation
    has_succeeded = operation.state == pb.OPERATION_STATE_SUCCEEDED
    if has_succeeded and operation.discard and not operation.dry_run:
        warnings = await service.held_space.warnings_after_trim(operation.topic, context)
        if warnings:
            text = f"Disk space is still in use: {'. '.join(warnings)}."
            operation.progress = f"{operation.progress} {text}".lstrip()
    return response


async def _start_redrive(
    service: AdminService, request: pb.RedriveRequest, context: RequestContext
) -> pb.RedriveResponse:
    return await service.redrives.start(request, context, authorship_of(context.principal))


def _has_unnamed_sources(request: pb.RedriveRequest) -> bool:
    """Returns whether a redrive returns a queue's messages to sources that it does not name."""
    has_other_target = request.discard or request.dry_run or request.destination_topic
    is_named = request.source_topic or request.allowed_topics
    return bool(request.subscription and not (has_other_target or is_named))


def _redrive_topic_rule(
    request: pb.RedriveRequest, context: RequestContext
) -> Iterator[Permission]:
    """A request with a selection names its dead-letter topic there."""
    prefix = "selection." if request.HasField("selection") else ""
    queue = "subscription" if request.moves_backlog else "kept_by"
    yield from AccessRule(Action.ADMIN, prefix + "dead_letter_topic", queue)(request, context)


def _declared_topic_rule(
    request: pb.CreateTopicRequest, context: RequestContext
) -> Iterator[Permission]:
    """`create` does not include `describe`, so either will do."""
    if all(map(context.has, CREATE_TOPIC(request, context))):
        return CREATE_TOPIC(request, context)
    return AccessRule(Action.DESCRIBE, "name", via_subscription=True)(request, context)


def _alter_topic_rule(
    request: pb.AlterTopicRequest, context: RequestContext
) -> Iterator[Permission]:
    """Adding partitions needs only `alter`, and any other change `admin`."""
    if request.activate:  # The copy's dead letters may go anywhere, like the records of a restore.
        yield from IMPORT_ALL(request, context)
    changed = {field.name for field, _ in request.config.ListFields()}
    only_grows = changed.union(request.update_mask.paths) == {"partitions"}
    yield from AccessRule(Action.ALTER if only_grows else Action.ADMIN, "name")(request, context)
