"""Lists the services of a node that MQTT sessions use."""

from __future__ import annotations

from dataclasses import dataclass, field

from cluster.tasks import TaskGroup
from node.api.mqtt.filter_memory import USER_BYTES_MAX
from node.base.counters import NodeCounters
from node.base.shares import UserShares
from node.messaging.live.service import LiveFanOut
from node.messaging.mqtt.owners.service import SessionOwners
from node.messaging.mqtt.retained.service import RetainedMessages
from node.messaging.mqtt.routing.publishing import MqttRouter
from node.messaging.mqtt.routing.shares import SharedSubscriptions
from node.messaging.mqtt.routing.subscriptions import SessionSubscriptions
from node.messaging.mqtt.sessions.service import PersistentSessions


@dataclass(slots=True)
class WaitingBytes:
    """Adds up the live and retained messages that wait for the connections of a node."""

    total: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class MqttParts:
    owners: SessionOwners
    sessions: PersistentSessions
    router: MqttRouter
    subscriptions: SessionSubscriptions
    shares: SharedSubscriptions
    retained: RetainedMessages
    live: LiveFanOut
    counters: NodeCounters
    tasks: TaskGroup
    waiting: WaitingBytes = field(default_factory=WaitingBytes)
    filter_memory: UserShares = field(default_factory=lambda: UserShares(USER_BYTES_MAX))
