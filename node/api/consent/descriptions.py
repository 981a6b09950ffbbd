"""Describes the effect of each mutating call. Admission accepts no operation that is missing here.

A description changes nothing, and raises RequestRefused if the request is invalid.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterable, Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from google.protobuf.message import Message

from node.api.access.authors import authorship_of
from node.api.access.queue_rights import require_on_queue
from node.api.admin.mqtt.requests import check_retained, qualified
from node.api.admin.service import AdminService
from node.api.auth.permissions import Action
from node.api.consent.effects import NO_EFFECT, Effect, Kind, Part, Records
from node.api.consent.gate import Describe
from node.api.context import RequestContext
from node.api.events.requests import find_target, named_in, part_of_topic
from node.api.queues.named_queues import MemberQueues
from node.base.consent import counted_ends
from node.base.rpc.call import Deadline
from node.messaging.mqtt.mappings.names import SUBSCRIPTION as MAPPING_SUBSCRIPTION
from node.messaging.mqtt.mappings.service import MappingService
from node.messaging.mqtt.retained.service import RetainedMessages
from node.messaging.policies.advice import policy_warnings
from node.messaging.policies.impact_estimate import PlannedChange
from node.messaging.policies.service import PolicyService
from node.messaging.queues.service import NamedQueues
from node.messaging.queues.spec import spec_of
from node.messaging.schedules.directory import ScheduleDirectory
from node.store.metadata.events.model import EventResource, Scope
from node.store.metadata.events.names import queue_resource, topic_resource
from node.store.metadata.first_subscription import awaits_first_subscription
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.protection_checks import protection_of
from node.store.metadata.topics.model import RETAINED_TOPIC, Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.queue_settings import NotForStreams
from node.store.metadata.topics.subscription_settings import with_own_policy
from node.store.metadata.topics.topic_settings import settings_of
from node.v1.definitions_pb2 import ConfigureTopicRequest
from node.v1.objects_pb2 import AuditedObject
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import mqtt_pb2 as mqtt
from quorumq.v1.messaging_pb2 import StartPosition
from quorumq.v1.policies_pb2 import DeletePolicyRequest, SetPolicyRequest
from quorumq.v1.queues_pb2 import DeclareQueueRequest, DeleteQueueRequest, PurgeQueueRequest

REMOVE_NOTHING = frozenset(
    (
        *("DeclareExclusiveQueue", "PutVirtualHost", "DeleteVirtualHost", "SetTopicAttributes"),
        *("ReleaseLeases", "KickSession", "CloseConnection", "CancelOperation"),
        *("CreateSchedule", "CancelSchedule", "AbortTransaction"),  # No queue has their messages.
        *("Login", "Logout", "CreateUser", "AlterUser", "AlterScramCredentials", "SetUserNote"),
        *("CreateToken", "RevokeToken", "GrantAccess", "RevokeAccess", "SetQuota"),
        *("AddNode", "DrainNode", "MoveReplica", "ReassignReplicas", "TransferLeader"),
        *("OwnRemoteStore", "SetTransferLimit", "CreateMirror", "Attach"),
        *("ExportCatalog", "ExportInstances", "CapturePartition", "HoldCommits", "HoldSettlements"),
        *("BeginRestore", "ImportCatalog", "BeginSharedRestore"),
    )
)
# These remove messages only through settings and routes. ProtectedLosses sees their commands.
CHECKED_AS_COMMANDS = frozenset(
    (
        *("CreateTopic", "CreateSubscription", "AlterGroupConfigs"),
        *("DeclareExchange", "DeleteExchange", "Bind", "Unbind", "Subscribe", "Unsubscribe"),
    )
)
# No protection covers what these can remove: MQTT sessions, inactive copies and lost replicas.
REMOVE_UNPROTECTED = frozenset(
    (
        *("DeleteUser", "AlterMirror", "PromoteMirror", "DeleteMirror"),
        *("EndRestore", "EndSharedRestore", "RemoveNode", "RecoverPartition", "DeleteSetAside"),
    )
)
# These act on the resources that their request names, and on no others.
PLAIN = {
    "DeleteTopic": (Kind.DELETES, Records.STORED),
    "DeleteSubscription": (Kind.DELETES, Records.ALL),
    "DeleteConsumerGroup": (Kind.DELETES, Records.ALL),
    "DeleteGroup": (Kind.DELETES, Records.ALL),
    "DeleteShareGroupOffsets": (Kind.DELETES, Records.ALL),
    # README.md says where the protection of these is checked.
    "RenameTopic": (Kind.DELETES, Records.UNCOUNTED),
    "OffsetDelete": (Kind.DELETES, Records.UNCOUNTED),
    "ResetOffsets": (Kind.SEEKS, Records.UNCOUNTED),
    "AlterShareGroupOffsets": (Kind.SEEKS, Records.UNCOUNTED),
    "UpdateQueue": (Kind.ALTERS, Records.UNCOUNTED),
}


@dataclass(eq=False, repr=False)
class Descriptions:
    admin: AdminService
    policies: PolicyService
    queues: NamedQueues
    retained: RetainedMessages
    mappings: MappingService

    def __post_init__(self) -> None:
        self._access = self.admin.topics.access
        self._catalog = self._access.catalog
        self._members = MemberQueues(self.queues, self._catalog)
        self._schedules = ScheduleDirectory(self._catalog)

    def of(self, operation: str) -> Describe:
        """Raises KeyError for an operation that this module does not list."""
        if operation in PLAIN:
            return partial(self._plain, *PLAIN[operation])
        is_exempt = operation in _WITHOUT_DESCRIPTION
        return _no_effect if is_exempt else partial(DESCRIBED[operation], self)

    async def _named(
        self, request: Message, context: RequestContext, *, is_fresh: bool = False
    ) -> EventResource:
        """Returns the resource that a request names. Another node may just have created, replaced
        or unprotected it, so this one catches up if that could matter."""
        named = named_in(request, context) or topic_resource("")
        if (target := find_target(self._catalog, named)) is not None:
            is_fresh |= protection_of(self._catalog, target.topic, target.subscription) is not None
        elif named.scope is not Scope.QUEUE or self.queues.known(named.topic) is None:
            is_fresh = True
        if is_fresh or getattr(request, "consent", None):
            await self._access.fresh(Deadline.of(context))
        return named

    async def _plain(
        self, kind: Kind, records: Records, request: Message, context: RequestContext
    ) -> Effect:
        if isinstance(request, pb.DeleteConsumerGroupRequest):
            wanted = pb.DescribeConsumerGroupRequest(name=request.name)
            group = (await self.admin.groups.describe_group(wanted, context)).group
            request = AuditedObject(name=group.subscription, topics=group.topics)
        if isinstance(request, AuditedObject):  # a Kafka group, with a subscription in each topic
            subscriptions = (part_of_topic(topic, request.name) for topic in request.topics)
            return Effect(kind, [Part(one, records) for one in subscriptions])
        named = await self._named(request, context)
        return Effect(kind, [Part(named, records)], warnings=self._ended_schedules(named))

    # --- deletions -------------------------------------------------------------------------------

    async def queue_deletion(self, request: Message, context: RequestContext) -> Effect:
        named = await self._named(request, context)
        queue = self.queues.known(named.topic)
        if queue is not None and isinstance(request, DeleteQueueRequest):
            require_on_queue(Action.ADMIN, context, queue)
        records = Records.STORED if queue and queue.is_stream else Records.ALL
        row = self.queues.declarations.directory.get(named.topic)
        topic = row and self.queues.declarations.topic_deleted_with(row)
        if topic and not settings_of(topic).retention_consumed:
            records |= Records.STORED
        part = Part(named, records, queue=queue)
        return Effect(Kind.DELETES, [part], warnings=self._ended_schedules(named))

    def _ended_schedules(self, named: EventResource) -> Iterator[str]:
        """Yields a warning if schedules are deleted with the resource. Only a preview reads it."""
        if (target := find_target(self._catalog, named)) is None:
            return
        row = target.subscription
        ended_id = row.subscription_id if row else target.topic.topic_id
        ended = sum(
            ended_id in (schedule.row.topic_id, schedule.row.subscription_id)
            for schedule in self._schedules.all().values()
            if schedule.next_at_ms
        )
        if ended == 1:
            yield "1 schedule that publishes to it is deleted too"
        elif ended:
            yield f"{ended:,} schedules that publish to it are deleted too"

    # --- purges, seeks, moves --------------------------------------------------------------------

    async def queue_purge(self, request: PurgeQueueRequest, context: RequestContext) -> Effect:
        named = await self._named(request, context)
        if (queue := self.queues.known(named.topic)) is None:
            return Effect(Kind.PURGES, [Part(named, Records.WAITING)])
        parts = []
        for one in (queue, *self._members.of(queue)):
            require_on_queue(Action.ADMIN if request.force else Action.CONSUME, context, one)
            parts.append(Part(queue_resource(one.key), Records.WAITING, queue=one))
        if queue.is_stream:
            raise NotForStreams("purging")
        return Effect(Kind.PURGES, parts)

    async def purge(self, request: pb.PurgeRequest, context: RequestContext) -> Effect:
        named = await self._named(request, context, is_fresh=True)
        ends = dict.fromkeys(request.partitions)
        return Effect(Kind.PURGES, [Part(named, Records.UNSETTLED, ends)])

    async def cancellation(
        self, request: pb.CancelRecordsRequest, context: RequestContext
    ) -> Effect:
        takes_all = request.waiting_dead_letters
        named = await self._named(request, context, is_fresh=takes_all)
        records = Records.LETTERS if takes_all else Records.UNCOUNTED
        return Effect(Kind.PURGES, [Part(named, records)])

    async def record_deletion(
        self, request: pb.DeleteRecordsRequest, context: RequestContext
    ) -> Effect:
        named = await self._named(request, context, is_fresh=True)
        ends = {cutoff.partition: cutoff.offset for cutoff in request.before}
        return Effect(Kind.PURGES, [Part(named, Records.STORED, ends)])

    async def seek(self, request: pb.SeekRequest, context: RequestContext) -> Effect:
        """The seek stops where its preview did, because the end of a busy topic has moved since."""
        subscriptions = self.admin.subscriptions
        topic, row, starts, targets = await subscriptions.seek_targets(request, context)
        consent = b"" if request.allow_data_loss else request.consent
        shown = counted_ends(consent, row.subscription_id) or {}
        ends = {
            one.partition: min(one.offset, shown.get(one.partition, one.offset)) for one in targets
        }
        resolved = pb.SeekRequest(
            topic=topic.name, subscription=row.name, subscription_id=row.subscription_id
        )
        for partition, start in starts.items():
            fixed = start if start.HasField("earliest") else {"offset": ends[partition]}
            resolved.partitions.add(partition=partition, start=fixed)
        plain = ("earliest",) if consent else ("earliest", "latest")
        return Effect(
            Kind.SEEKS,
            [Part(part_of_topic(topic.name, row.name), Records.UNSETTLED, ends)],
            needs_consent=any(start.WhichOneof("at") not in plain for start in starts.values()),
            resolved=resolved,
        )

    async def redrive(self, request: pb.RedriveRequest, context: RequestContext) -> Effect:
        """A destination loses nothing, because the operation stops at its limits."""
        name = request.dead_letter_topic or request.selection.dead_letter_topic
        topic = await self._access.topic(name, None, Deadline.of(context))

        async def count_selected(_ends: object) -> int | None:
            trial = deepcopy(request)
            trial.dry_run = True
            trial.consent = b""
            return await self.admin.redrives.count(trial, context, authorship_of(context.principal))

        named = part_of_topic(topic.name, request.kept_by or request.subscription)
        kind = Kind.PURGES if request.discard and not request.dry_run else Kind.MOVES
        return Effect(kind, [Part(named, Records.STORED, count_selected=count_selected)])

    # --- MQTT ------------------------------------------------------------------------------------

    async def retained_deletion(
        self, request: mqtt.DeleteRetainedMessagesRequest, context: RequestContext
    ) -> Effect:
        check_retained(request, context)
        named = topic_resource(f"{request.namespace}/{RETAINED_TOPIC}")
        await self._access.fresh(Deadline.of(context))
        if find_target(self._catalog, named) is None:
            return Effect(Kind.PURGES)

        def count(ends: Mapping[int, int]) -> Awaitable[int | None]:
            deadline = Deadline.of(context)
            return self.retained.count(request.namespace, request.topic_filter, ends[0], deadline)

        return Effect(Kind.PURGES, [Part(named, Records.STORED, count_selected=count)])

    async def mapping_change(
        self,
        request: mqtt.SetMqttMappingRequest | mqtt.DeleteMqttMappingRequest,
        context: RequestContext,
    ) -> Effect:
        """Ending an outbound mapping deletes its subscription, with the records that wait there.
        The filter may not match all of them."""
        is_set = isinstance(request, mqtt.SetMqttMappingRequest)
        mapping = qualified(request.mapping, context)
        if is_set and mapping.direction != mqtt.MQTT_DIRECTION_IN:
            return await self._outbound_mapping(mapping, context)
        topic = await self.mappings.outbound_topic(mapping, Deadline.of(context))
        named = part_of_topic(topic, MAPPING_SUBSCRIPTION)
        part = Part(named, Records.ALL, count_selected=_unknown)
        kind = Kind.ALTERS if is_set else Kind.DELETES
        return Effect(kind, [part] if topic else [], needs_consent=is_set)

    async def _outbound_mapping(self, mapping: mqtt.MqttMapping, context: RequestContext) -> Effect:
        """Its subscription begins at the end of the topic."""
        await self._access.fresh(Deadline.of(context))
        topic = self._catalog.topic_by_name(mapping.topic)
        if topic is None or not awaits_first_subscription(self._catalog, topic):
            return NO_EFFECT
        planned = PlannedChange(PlannedCatalog(self._catalog), self.policies.wall_ms())
        row = planned.catalog.add_subscription(topic, MAPPING_SUBSCRIPTION, SubscriptionKind.STREAM)
        planned.catalog.put(replace(row, start=StartPosition(latest={}).SerializeToString()))
        return Effect(Kind.ALTERS, (), planned, needs_consent=True)

    # --- settings --------------------------------------------------------------------------------

    async def topic_alteration(
        self, request: pb.AlterTopicRequest | ConfigureTopicRequest, context: RequestContext
    ) -> Effect:
        named = await self._named(request, context)
        if isinstance(request, ConfigureTopicRequest):  # Kafka has no field for a consent.
            records = Records.STORED if request.deletes_remote else Records.UNCOUNTED
            return Effect(Kind.ALTERS, [Part(named, records)])
        planned = await self.admin.topics.planned_topic(deepcopy(request), context)
        return self._alteration(named, planned)

    async def subscription_alteration(
        self, request: pb.AlterSubscriptionRequest, context: RequestContext
    ) -> Effect:
        planned = await self.admin.subscriptions.planned_subscription(request, context)
        return self._alteration(await self._named(request, context), planned)

    async def declaration(self, request: Message, context: RequestContext) -> Effect:
        """A repeated declaration can change only the queue's own policy."""
        if not (isinstance(request, DeclareQueueRequest) and request.HasField("policy")):
            return NO_EFFECT
        key = context.queue_key(request.name, request.namespace)
        queue = await self.queues.declarations.current(key, context)
        row = queue and self._catalog.subscription_by_id(queue.subscription_id)
        if not (queue and row) or queue.subscription_config.policy == request.policy:
            return NO_EFFECT
        self.queues.check_declaration(key, request.name, spec_of(request))
        settings = with_own_policy(row.settings, request.policy)
        return self._alteration(queue_resource(key), replace(row, settings=settings))

    def _alteration(self, named: EventResource, row: Topic | Subscription) -> Effect:
        planned = PlannedChange(PlannedCatalog(self._catalog), self.policies.wall_ms())
        planned.catalog.put(row)
        return Effect(Kind.ALTERS, [Part(named)], planned, needs_consent=True)

    async def policy_change(
        self, request: SetPolicyRequest | DeletePolicyRequest, context: RequestContext
    ) -> Effect:
        named = request.policy if isinstance(request, SetPolicyRequest) else request
        named.namespace = context.resolve_namespace(named.namespace)
        request = deepcopy(request)
        planned, _ = await self.policies.planned(request, Deadline.of(context))
        warnings: Iterable[str] = ()
        if isinstance(request, SetPolicyRequest):
            warnings = policy_warnings(request.policy, self._catalog.active_machine_count())
        return Effect(Kind.ALTERS, (), planned, needs_consent=True, warnings=warnings)


DESCRIBED: Mapping[str, Any] = {
    "DeleteQueue": Descriptions.queue_deletion,
    "DeleteExclusiveQueue": Descriptions.queue_deletion,
    "DeleteMqttSession": Descriptions.queue_deletion,
    "PurgeQueue": Descriptions.queue_purge,
    "Purge": Descriptions.purge,
    "CancelRecords": Descriptions.cancellation,
    "DeleteRecords": Descriptions.record_deletion,
    "Seek": Descriptions.seek,
    "Redrive": Descriptions.redrive,
    "PurgeDeadLetters": Descriptions.redrive,
    "DeleteRetainedMessages": Descriptions.retained_deletion,
    "SetMqttMapping": Descriptions.mapping_change,
    "DeleteMqttMapping": Descriptions.mapping_change,
    "AlterTopic": Descriptions.topic_alteration,
    "AlterSubscription": Descriptions.subscription_alteration,
    "DeclareQueue": Descriptions.declaration,
    "SetPolicy": Descriptions.policy_change,
    "DeletePolicy": Descriptions.policy_change,
}
_WITHOUT_DESCRIPTION = REMOVE_NOTHING | CHECKED_AS_COMMANDS | REMOVE_UNPROTECTED


async def _no_effect(_request: object, _context: object) -> Effect:
    return NO_EFFECT


async def _unknown(_ends: object) -> None:
    return None
