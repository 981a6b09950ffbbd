"""Wires the services behind MQTT sessions together.

Every node runs them, with or without an MQTT port, because it may lead their partitions.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from cluster.api import Cluster
from cluster.tasks import TaskGroup
from node.api.mqtt.parts import MqttParts, SubscriptionLimits
from node.api.mqtt.system_topics import SystemTopics
from node.base.counters import NodeCounters
from node.base.shares import UserShares
from node.delivery.subscriptions.service import AdminSubscriptions
from node.log.events.service import EventLog
from node.log.partition_growth.order import GrowthOrder
from node.log.produce.publisher import BatchingPublisher
from node.messaging.live.service import LiveFanOut
from node.messaging.mqtt.mappings.outbound import OutboundContext, OutboundMappings
from node.messaging.mqtt.owners.service import SessionOwners
from node.messaging.mqtt.publisher import MqttPublisher, MqttRouter
from node.messaging.mqtt.retained.service import RetainedMessages
from node.messaging.mqtt.routing.shares import SharedSubscriptions
from node.messaging.mqtt.routing.subscriptions import SessionSubscriptions
from node.messaging.mqtt.sessions.service import PersistentSessions
from node.messaging.mqtt.topic_copies import TopicCopies
from node.messaging.mqtt.wills import AdmitWill, publish_will
from node.messaging.queues.service import NamedQueues
from node.messaging.routing.service import RoutingCore
from node.messaging.transactions.steps import StepRunner
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.coordinator_placement import TopicPlanner
from node.store.metadata.partition_router import PartitionRouter


def build_mqtt(
    cluster: Cluster,
    router: PartitionRouter,
    access: CatalogAccess,
    *,
    routing: RoutingCore,
    queues: NamedQueues,
    publisher: BatchingPublisher,
    steps: StepRunner,
    live: LiveFanOut,
    plan_topic: TopicPlanner,
    events: EventLog,
    limits: SubscriptionLimits,
    admit_will: AdmitWill,
    counters: NodeCounters,
    tasks: TaskGroup,
) -> MqttParts:
    now_ms = cluster.time.now_ms
    retained = RetainedMessages(
        router, access, routing, plan_topic=plan_topic, now_ms=now_ms, tasks=tasks
    )
    mqtt_router = MqttRouter(routing, TopicCopies(routing, retained), live, tasks)
    sessions = PersistentSessions(
        cluster,
        router,
        declarations=queues.declarations,
        publisher=publisher,
        copies=routing.copies,
        steps=steps,
        delete_unbound=routing.topology.delete_queue,
        events=events,
        tasks=tasks,
    )
    owners = SessionOwners(
        cluster,
        router,
        access,
        plan_topic=plan_topic,
        publish_will=partial(publish_will, mqtt_router, now_ms, admit_will),
        on_abandoned=sessions.abandon,
        tasks=tasks,
    )
    return MqttParts(
        owners=owners,
        sessions=sessions,
        router=mqtt_router,
        subscriptions=SessionSubscriptions(queues.declarations, routing, limits.count_max),
        shares=SharedSubscriptions(queues),
        retained=retained,
        live=live,
        system=SystemTopics(cluster, router.catalog, retained, tasks),
        filter_memory=UserShares(limits.user_bytes_max),
        counters=counters,
        tasks=tasks,
    )


def start_outbound_mappings(
    parts: MqttParts,
    router: PartitionRouter,
    subscriptions: AdminSubscriptions,
    order: GrowthOrder,
    now_ms: Callable[[], int],
) -> OutboundMappings:
    context = OutboundContext(
        router=router,
        subscriptions=subscriptions,
        order=order,
        barrier=parts.router.routing.barrier,
        new_publisher=partial(MqttPublisher, parts.router, reaches_topics=False),
        now_ms=now_ms,
        counters=parts.counters,
    )
    return OutboundMappings(context, parts.tasks)
