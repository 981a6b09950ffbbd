"""Slows the publishers to an MQTT session whose client waits for the broker."""

from __future__ import annotations

from node.delivery.queue.flow_control import FlowControl
from node.log.produce.pauses import LaggingQueues
from node.partition.mqtt_session import CONNECTED
from node.store.replica.local import LocalReplica


class SessionFlowControl(FlowControl):
    """Follows the reports of the session's connection, on its leader."""

    def __init__(self, local: LocalReplica, lagging: LaggingQueues) -> None:
        super().__init__(lagging, local.group_id, "mqtt")
        self._store = local.store
        self._acknowledged = 0
        self._reported_at = 0.0

    def reported(self, acknowledged: int, waited_s: float) -> None:
        was_active = self.is_active
        if not (was_active or waited_s):
            return
        self._acknowledged += acknowledged
        now = self._observe()
        if was_active and not self._is_replaying():
            since = self._reported_at
            self._starved_until = self._after_waiting(self._starved_until, waited_s, since)
        self._reported_at = now

    def _progress(self) -> tuple[int, int]:
        machine = self._store.machine
        queue = machine.queues.get(machine.mqtt.state.subscription_id)
        ready = 0 if queue is None else queue.backlog_records(machine.stable_offset)
        return self._acknowledged, ready

    def _has_consumers(self) -> bool:
        return self._store.machine.mqtt.state.phase == CONNECTED
