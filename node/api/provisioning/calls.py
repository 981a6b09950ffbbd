"""Defines the calls of ProvisioningService, with which a definitions file is compared and applied.

A Resource is a topic, a subscription or a queue. Its `storage` configures the topic, and its
`delivery` the subscription. `wanted` is the resource in the file, and `current` the existing one.
A request to change a resource has its `id`, and a request to create one has none.

A change is checked here as a whole, and then made by the ordinary calls, each of which is
authorized and audited. Its steps are not atomic, but repeating it completes them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from google.protobuf.field_mask_pb2 import FieldMask

from node.api.access.admission import Admission
from node.api.access.queue_rights import forwarding_rights
from node.api.access.rules import ADMIN_CLUSTER, AUTHENTICATED, require
from node.api.admin.calls import AdminApi
from node.api.auth import imported_hashes, scram
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.provisioning import rules
from node.api.provisioning.listing import SQS_ATTRIBUTE, ResourceListing
from node.api.provisioning.preview import CallPreview
from node.api.provisioning.trial import CallTrial, effects_rule
from node.api.queues.calls import Queue, QueueApi, QueueChange, QueueSpec
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, ignoring
from node.log.topics import AdminTopics
from node.messaging.policies.service import PolicyService
from node.messaging.queues.replicated.directory import QueueDirectory
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.delivery_controls import has_controls
from node.store.metadata.topics.kafka_configs import kafka_configs_of
from node.store.metadata.topics.model import namespace_of
from node.store.metadata.topics.subscription_settings import stored
from node.store.metadata.topics.topic_settings import asks_for_tiering
from node.v1 import definitions_pb2 as own
from node.v1 import provisioning_pb2 as pb
from node.v1.objects_pb2 import AuditedQueue
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.messaging_pb2 import StartPosition
from quorumq.v1.policies_pb2 import PolicyImpact
from quorumq.v1.queues_pb2 import DeclareQueueRequest


@dataclass(eq=False, repr=False)
class ProvisioningApi:
    """Offers each RPC of provisioning.proto as `await api.provisioning.rpc_name(...)`."""

    _admin: AdminApi
    _queues: QueueApi
    _topics: AdminTopics
    _policies: PolicyService
    _admission: Admission
    _usage: NamespaceUsage
    _other_apis: Sequence[object]  # the further APIs whose calls CheckCalls can try out

    def __post_init__(self) -> None:
        self._access = self._topics.access
        self._catalog = self._access.catalog
        self._listing = ResourceListing(self._catalog, QueueDirectory(self._catalog))
        query = self._admission.query
        self.list_resources = query("ListResources", self._list, AUTHENTICATED)
        self.compare_password = query("ComparePassword", self._compare_password, ADMIN_CLUSTER)
        self._admit_change = query("PutResource", self._check, self._rights)
        trial = CallTrial([self, self._admin, *self._other_apis], self._topics.router, self._usage)
        self.check_calls = query("CheckCalls", trial.check, effects_rule)
        self._preview = CallPreview(trial, self._policies, self._queues, self._admission.gate)
        self.preview_calls = query("PreviewCalls", self._preview.of_calls, AUTHENTICATED)

    async def put_resource(
        self, request: pb.PutResourceRequest, context: RequestContext
    ) -> pb.PutResourceResponse:
        delivery = request.resource.delivery
        if delivery.dead_letter_topic:  # The calls below have another namespace.
            delivery.dead_letter_topic = context.qualify(delivery.dead_letter_topic)
        current, impact = await self._admit_change(request, context)
        if request.validate_only:
            return pb.PutResourceResponse(impact=impact)
        wanted = request.resource
        context = replace(context, namespace=namespace_of(wanted.topic))
        if current is None:
            await self._create(wanted, context)
            return pb.PutResourceResponse()
        if wanted.subscription:
            await self._alter_delivery(current, wanted, context)
        if rules.storage_changes(current, wanted):
            await self._admin.alter_topic(self._alteration(current, wanted), context)
        if current.HasField("storage"):
            await self._set_kafka_configs(wanted, context)
        return pb.PutResourceResponse()

    async def _list(
        self, request: pb.ListResourcesRequest, context: RequestContext
    ) -> pb.ListResourcesResponse:
        await self._access.current(Deadline.of(context))  # A stale list would hide drift.
        return await self._listing.page(request, context)

    async def _compare_password(
        self, request: pb.ComparePasswordRequest, context: RequestContext
    ) -> pb.ComparePasswordResponse:
        await self._access.current(Deadline.of(context))
        if (user := self._catalog.users.get(request.name)) is None:
            return pb.ComparePasswordResponse()
        compare = imported_hashes.matches if user.imported_hash else scram.matches
        verifier = user.imported_hash or user.scram_sha256 or user.scram_sha512
        matches = await asyncio.to_thread(compare, request.password, verifier)
        return pb.ComparePasswordResponse(matches=matches)

    # --- checks ----------------------------------------------------------------------------------

    def _rights(
        self, request: pb.PutResourceRequest, context: RequestContext
    ) -> Iterator[Permission]:
        wanted = request.resource
        delivery = wanted.delivery
        namespace = namespace_of(wanted.topic)
        if wanted.queue:
            yield Permission(Action.ADMIN, rules.key_of(wanted))
            yield Permission(Action.ADMIN, wanted.topic)
            declaration = DeclareQueueRequest(config=delivery.declared, policy=delivery.policy)
            yield from forwarding_rights(self._catalog, namespace, declaration)
        else:
            yield Permission(Action.ADMIN, wanted.topic, wanted.subscription or None)
        if wanted.former_queue.name and not request.id:  # The name selects the topic's policies.
            yield Permission(Action.ADMIN, context.queue_key(wanted.former_queue.name, namespace))
        if delivery.dead_letter_topic:
            yield Permission(Action.PRODUCE, delivery.dead_letter_topic)

    async def _check(
        self, request: pb.PutResourceRequest, context: RequestContext
    ) -> tuple[pb.Resource | None, PolicyImpact | None]:
        """Returns the resource as it is, and the impact if the request asks for it."""
        wanted = request.resource
        rules.check_resource(wanted)
        if request.id:
            await self._access.current(Deadline.of(context))
        current = self._find(wanted, context)
        if request.id and (current is None or current.id != request.id):
            raise _changed_meanwhile()
        # The same file may raise a quota, so a validation leaves quotas to CheckCalls.
        tolerated = ["QUOTA"] if request.validate_only else []
        if current is None:
            with ignoring(*tolerated):
                await self._check_new_topic(wanted, context)
            return None, None
        topic = self._access.topic_here(current.topic, None)
        reason = self._catalog.why_read_only(topic)
        if reason or current.role == pb.RESOURCE_ROLE_RESERVED:
            raise RequestRefused("OPERATION_CONFLICT", reason or "the broker manages it")
        rules.check_change(current, wanted)
        changes_storage = bool(rules.storage_changes(current, wanted))
        # A repeated creation succeeds, but must not alter what another caller has created.
        if not request.id and (changes_storage or rules.delivery_changes(current, wanted)):
            raise _changed_meanwhile()
        if changes_storage:
            alteration = self._alteration(current, wanted)
            alteration.validate_only = True
            with ignoring(*tolerated):
                await self._topics.alter_topic(alteration, context)
        return current, await self._preview.check_resource(request, context)

    def _find(self, wanted: pb.Resource, context: RequestContext) -> pb.Resource | None:
        """Returns the existing resource with the wanted name, or None. Raises RequestRefused if a
        resource of another kind is in the way."""
        name = wanted.topic
        if wanted.queue and (queue := self._listing.queues.get(rules.key_of(wanted))):
            name = queue.topic
            require(context, [Permission(Action.ADMIN, name, alias=queue.key)])
        topic = self._catalog.topic_by_name(name)
        if topic is None:
            return None
        for existing in self._listing.of_topic(topic):
            has_same_subscription = existing.subscription == wanted.subscription
            # A queue is identified by its name, and anything else by its subscription's, if any.
            if existing.queue == wanted.queue and (existing.queue or has_same_subscription):
                return existing
            owns_wanted_topic = existing.HasField("storage") and not wanted.subscription
            if has_same_subscription or owns_wanted_topic:
                other = "queue" if existing.queue else "subscription"
                raise RequestRefused("ALREADY_EXISTS", f"it exists as a {other}")
        return None

    async def _check_new_topic(self, wanted: pb.Resource, context: RequestContext) -> None:
        """Validates the creation of the resource's topic. For a queue, that is skipped unless it
        has a setting whose validity depends on the cluster."""
        storage = wanted.storage
        depends_on_cluster = (
            storage.replication_factor or storage.placement or asks_for_tiering(storage)
        )
        is_topic = not wanted.subscription
        needs_check = is_topic or (wanted.queue and depends_on_cluster)
        if needs_check and self._catalog.topic_by_name(wanted.topic) is None:
            request = admin.CreateTopicRequest(
                name=wanted.topic, config=storage, validate_only=True
            )
            await self._topics.create_topic(request, context)

    # --- changes ---------------------------------------------------------------------------------

    async def _create(self, wanted: pb.Resource, context: RequestContext) -> None:
        start = StartPosition(earliest={}) if wanted.starts_earliest else None
        if wanted.queue:
            spec = QueueSpec(
                subscription_config=wanted.delivery,
                topic_config=wanted.storage,
                attributes={SQS_ATTRIBUTE: wanted.sqs} if wanted.sqs else {},
                prefers_shared=not wanted.delivery.declared.stream,
                topic=wanted.topic,
                subscription=wanted.subscription,
                start=start or StartPosition(),
            )
            queue, _ = await self._queues.declare(wanted.queue, spec, context)
            if queue.owns_topic:
                await self._set_kafka_configs(wanted, context)
        elif wanted.subscription:
            subscription = admin.CreateSubscriptionRequest(
                topic=wanted.topic, name=wanted.subscription, config=wanted.delivery, start=start
            )
            await self._admin.create_subscription(subscription, context)
        else:
            topic = own.DefineTopicRequest(
                name=wanted.topic,
                config=wanted.storage,
                kafka_configs=_kafka_configs(wanted),
                former_queue=wanted.former_queue if wanted.former_queue.name else None,
            )
            await self._admin.definitions.define_topic(topic, context)

    def _alteration(self, current: pb.Resource, wanted: pb.Resource) -> admin.AlterTopicRequest:
        return admin.AlterTopicRequest(
            name=current.topic,
            topic_id=None if current.subscription else current.id,
            config=wanted.storage,
            update_mask=FieldMask(paths=rules.storage_changes(current, wanted)),
            allow_data_loss=True,  # `_check` has asked for consent to the whole change.
        )

    async def _set_kafka_configs(self, wanted: pb.Resource, context: RequestContext) -> None:
        topic = self._access.topic_here(wanted.topic, None)
        if kafka_configs_of(topic.settings) != dict(wanted.kafka_configs):
            request = own.ConfigureTopicRequest(
                name=topic.name,
                topic_id=topic.topic_id,
                settings_version=topic.settings_version,
                kafka_configs=_kafka_configs(wanted),
            )
            await self._admin.definitions.configure_topic(request, context)

    async def _alter_delivery(
        self, current: pb.Resource, wanted: pb.Resource, context: RequestContext
    ) -> None:
        fields = rules.delivery_changes(current, wanted)

        def change(queue: Queue) -> QueueChange:
            if queue.subscription_id != current.id:
                raise _changed_meanwhile()
            return QueueChange(
                attributes={} if wanted.sqs == current.sqs else {SQS_ATTRIBUTE: wanted.sqs},
                subscription_config=wanted.delivery if fields else None,
                subscription_fields=fields,
            )

        if not fields and wanted.sqs == current.sqs:
            return
        if wanted.delivery.declared.stream:
            await self._redeclare_stream(current, wanted, context)
        elif wanted.queue:
            await self._queues.update(wanted.queue, change, context)
            if has_controls(wanted.delivery):
                await self._policies.spread()  # Each node checks a pause before it delivers.
        else:
            request = admin.AlterSubscriptionRequest(
                topic=wanted.topic,
                name=wanted.subscription,
                subscription_id=current.id,
                config=wanted.delivery,
                update_mask=FieldMask(paths=fields),
                allow_data_loss=True,
            )
            await self._admin.alter_subscription(request, context)

    async def _redeclare_stream(
        self, current: pb.Resource, wanted: pb.Resource, context: RequestContext
    ) -> None:
        """Replaces the arguments with which clients must declare a stream queue. Its limits are
        settings of the topic, and are changed there."""

        def make() -> t.AlterSubscription:
            if (row := self._catalog.subscription_by_id(current.id)) is None:
                raise _changed_meanwhile()
            return t.AlterSubscription(
                subscription_id=current.id,
                settings_version=row.settings_version,
                settings=stored(wanted.delivery),
            )

        await self._admission.run_change(
            "UpdateQueue",
            context,
            audited=AuditedQueue(name=rules.key_of(wanted), subscription_config=wanted.delivery),
            needs=lambda: [Permission(Action.ADMIN, current.topic)],
            run=partial(self._access.command, make, t.SubscriptionAltered, Deadline.of(context)),
        )


def _kafka_configs(resource: pb.Resource) -> list[own.KafkaConfig]:
    return [own.KafkaConfig(name=name, value=text) for name, text in resource.kafka_configs.items()]


def _changed_meanwhile() -> RequestRefused:
    return RequestRefused("OPERATION_CONFLICT", "another caller has just created or deleted it")
