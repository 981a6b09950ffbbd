"""Compares, changes and removes the definitions that only quorumq's own format has.

Each class is a `Kind` for the planner (plan/planner.py). Its `change` returns the
Change that turns the current definition into the wanted one, or None if they match. A Change has a
function that makes it, and may have a check that estimates which messages it would delete.
`put` builds the Change that creates or updates a definition. `at_once` limits concurrent changes.
"""

from __future__ import annotations

from collections.abc import Hashable
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial

from node.api.provisioning import rules
from node.base.rpc.provisioning_methods import PUT_RESOURCE
from node.definitions.parse import sections as s
from node.definitions.parse.resource_forms import with_stored_spelling, write_queue
from node.definitions.parse.resource_settings import merged_resource
from node.definitions.plan.contents import contents, deletion_of, removal_impact
from node.definitions.plan.planner import REFUSALS, Change, Conflict, Kind, Loss, loss_of, put
from node.definitions.plan.settings import IsSelected
from node.definitions.plan.state import ClusterState
from node.definitions.plan.topology import PolicyKind, policy_after_deploy
from node.definitions.plan.users import User, UserKind
from node.definitions.preview.ordering import planned_call
from node.store.metadata.topics.delivery_controls import with_kept_controls
from node.v1.provisioning_pb2 import (
    PutResourceRequest,
    Resource,
)
from quorumq import Client, methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import mqtt_pb2
from quorumq.v1.mqtt_pb2 import MqttMapping
from quorumq.v1.policies_pb2 import Policy
from quorumq.v1.schedules_pb2 import CancelScheduleRequest
from quorumq.v1.schedules_pb2 import CreateScheduleRequest as Schedule
from quorumq.v1.security_pb2 import Quota, SetQuotaRequest


@dataclass(eq=False)
class ResourceKind(Kind[Resource]):
    """Serves topics, subscriptions and queues."""

    client: Client
    at_once = 32

    def key(self, value: Resource) -> Hashable:
        return s.resource_item(value)

    def limited(self, current: Resource, wanted: Resource, is_selected: IsSelected) -> Resource:
        return merged_resource(current, wanted, is_selected)

    async def change(self, current: Resource | None, wanted: Resource) -> Change | None:
        if current is not None:
            wanted = with_stored_spelling(current, wanted)
            if current.queue and not current.HasField("storage"):  # It does not own its topic.
                refuse_own_storage(wanted)
                wanted.ClearField("storage")
            if not (_differs(current, wanted) or rules.is_lifting(current, wanted)):
                return None
            _refuse_fewer_partitions(current, wanted)
        request = PutResourceRequest(resource=wanted, id=current.id if current else "")
        run = partial(self.client.admin._call, PUT_RESOURCE, request)
        shown = _with_kept_settings(current, wanted) if current else wanted
        check = partial(self._estimate_loss, request)
        return put(current, shown, run, check, requests=[request])

    async def _estimate_loss(self, request: PutResourceRequest) -> Loss | None:
        """Has the node validate a change, and returns which messages it may delete."""
        trial = PutResourceRequest(resource=request.resource, id=request.id, validate_only=True)
        return loss_of((await self.client.admin._call(PUT_RESOURCE, trial)).impact)

    def removal(self, value: Resource) -> Change:
        request = deletion_of(value)

        async def delete() -> None:
            call = self.client.admin._call
            if isinstance(request, admin.DeleteTopicRequest):
                await call(methods.DELETE_TOPIC, request)
            elif isinstance(request, admin.DeleteSubscriptionRequest):
                await call(methods.DELETE_SUBSCRIPTION, request)
            else:
                await call(methods.DELETE_QUEUE, request)

        name = planned_call(request).WhichOneof("request") or ""  # A preview has the same field.
        count = partial(removal_impact, self.client, **{name: request})
        return Change("removed", delete, count=count, requests=[request], drops_storage=True)


def refuse_own_storage(queue: Resource) -> None:
    """Raises Conflict if a queue has storage settings. Call it if its topic exists separately."""
    if write_queue(queue).keys() & {"storage", "kafka_configs"}:
        problem = f"Its topic {queue.topic} exists apart from it."
        raise Conflict(problem, "Move its storage settings to that topic.")


def _refuse_fewer_partitions(current: Resource, wanted: Resource) -> None:
    count = current.storage.partitions
    if 0 < wanted.storage.partitions < count:
        problem = f"Its partitions may only rise, from {count}."
        raise Conflict(problem, f"Set `partitions` to {count} in the file, or leave it out.")


def _differs(current: Resource, wanted: Resource) -> bool:
    names = "topic", "subscription", "sqs", "kafka_configs"
    if any(getattr(current, name) != getattr(wanted, name) for name in names):
        return True
    return bool(rules.storage_changes(current, wanted) or rules.delivery_changes(current, wanted))


def _with_kept_settings(current: Resource, wanted: Resource) -> Resource:
    """Returns the resource as it will be after the change, with the settings that stay."""
    result = deepcopy(wanted)
    if wanted.subscription:
        result.delivery.CopyFrom(with_kept_controls(wanted.delivery, current.delivery))
    changed = rules.storage_changes(current, wanted)
    result.has_default_factor = current.has_default_factor and "replication_factor" not in changed
    for field, value in current.storage.ListFields():
        if field.name not in changed:
            setattr(result.storage, field.name, value)
    return result


class NativePolicyKind(PolicyKind):
    async def change(self, current: Policy | None, wanted: Policy) -> Change | None:
        """Leaves a policy alone if a file would show it like the wanted one.

        Setting a policy again that a mirror has copied would extend it to this cluster's queues.
        """
        if current is not None:
            alike = policy_after_deploy(wanted, current)
            alike.matching = wanted.matching or current.matching  # An old policy has none.
            if s.POLICIES.write(current) == s.POLICIES.write(alike):
                return None
        return await super().change(current, wanted)


@dataclass(eq=False)
class ScheduleKind(Kind[Schedule]):
    client: Client

    def key(self, value: Schedule) -> Hashable:
        return s.SCHEDULES.item(value)

    async def change(self, current: Schedule | None, wanted: Schedule) -> Change | None:
        create = partial(self.client.admin._call, methods.CREATE_SCHEDULE)

        async def replace_schedule(old: Schedule) -> None:
            """A schedule cannot be updated. If the new one is refused, the old one is restored."""
            await self.removal(old).run()
            try:
                await create(wanted)
            except REFUSALS:
                await create(old)
                raise

        if current is None:
            return Change("created", partial(create, wanted), requests=[wanted])
        if not current.HasField("record"):
            raise Conflict("Comparing its record needs the right to consume from its target.")
        if current == wanted:
            return None
        requests = [*self.removal(current).requests, wanted]
        return put(current, wanted, partial(replace_schedule, current), requests=requests)

    def removal(self, value: Schedule) -> Change:
        request = CancelScheduleRequest(schedule_id=value.schedule_id, namespace=value.namespace)
        cancel = partial(self.client.admin._call, methods.CANCEL_SCHEDULE, request)
        return Change("removed", cancel, requests=[request])


@dataclass(eq=False)
class MappingKind(Kind[MqttMapping]):
    client: Client
    at_once = 1  # The mappings of a target share one row.

    def key(self, value: MqttMapping) -> Hashable:
        return s.MAPPINGS.item(value)

    def limited(
        self, current: MqttMapping, wanted: MqttMapping, is_selected: IsSelected
    ) -> MqttMapping:
        mapping = super().limited(current, wanted, is_selected)
        mapping.ClearField("outbound_topic")  # The broker maintains these two fields.
        mapping.ClearField("is_target_missing")
        if mapping.direction == mqtt_pb2.MQTT_DIRECTION_IN:
            mapping.ClearField("qos")
        return mapping

    async def change(self, current: MqttMapping | None, wanted: MqttMapping) -> Change | None:
        if current is not None and s.MAPPINGS.write(current) == s.MAPPINGS.write(wanted):
            return None
        request = mqtt_pb2.SetMqttMappingRequest(mapping=wanted)
        run = partial(self.client.admin._call, methods.SET_MQTT_MAPPING, request)
        change = put(current, wanted, run, requests=[request])
        if current is not None and wanted.direction == mqtt_pb2.MQTT_DIRECTION_IN:
            return self._dropping_unsent(current, change)
        return change

    def removal(self, value: MqttMapping) -> Change:
        request = mqtt_pb2.DeleteMqttMappingRequest(mapping=value)
        run = partial(self.client.admin._call, methods.DELETE_MQTT_MAPPING, request)
        return self._dropping_unsent(value, Change("removed", run, requests=[request]))

    def _dropping_unsent(self, value: MqttMapping, change: Change) -> Change:
        """Marks a change as deleting the records that the mapping has not yet sent to MQTT."""
        if not value.outbound_topic:
            return change
        deletion = mqtt_pb2.DeleteMqttMappingRequest(mapping=value)
        count = partial(removal_impact, self.client, delete_mqtt_mapping=deletion)
        return replace(change, count=count, drops_storage=True)


class NativeUserKind(UserKind):
    def __init__(self, client: Client, caller: str) -> None:
        super().__init__(client.security)
        self.client = client
        self._caller = caller
        self._everything: ClusterState | None = None  # All namespaces, loaded on first use.

    def limited(self, current: User, wanted: User, is_selected: IsSelected) -> User:
        password = wanted.password if is_selected("password") else None
        is_disabled = wanted.is_disabled if is_selected("disabled") else current.is_disabled
        return replace(wanted, password=password, is_disabled=is_disabled)

    async def change(self, current: User | None, wanted: User) -> Change | None:
        if current is not None and wanted.is_disabled and wanted.name == self._caller:
            raise Conflict("A user cannot disable itself.")
        return await super().change(current, wanted)

    def removal(self, value: User) -> Change:
        delete = partial(self.client.security.delete_user, value.name)
        check = partial(self._loss_of_sessions, value.name)
        return Change("removed", delete, check, drops_storage=True)

    async def _loss_of_sessions(self, user: str) -> Loss | None:
        """A user's MQTT sessions in all namespaces are deleted with it."""
        if self._everything is None:
            self._everything = ClusterState(())
            await self._everything.load_resources(self.client)
        queues = self._everything.sections[s.QUEUES].values()
        sessions = (queue for queue in queues if queue.session_user == user)
        return loss_of(await contents(self.client, *sessions))


@dataclass(eq=False)
class QuotaKind(Kind[Quota]):
    client: Client

    def key(self, value: Quota) -> Hashable:
        return s.QUOTAS.item(value)

    async def change(self, current: Quota | None, wanted: Quota) -> Change | None:
        old = current or Quota(principal=wanted.principal, namespace=wanted.namespace)
        names = rules.differing(old, wanted)
        if not names:
            return None
        request = SetQuotaRequest(quota=wanted)
        for name in names:
            setattr(request.quota, name, getattr(wanted, name))  # 0 removes a limit.
        return put(
            current,
            wanted,
            partial(self.client.admin._call, methods.SET_QUOTA, request),
            requests=[request],
        )

    def removal(self, value: Quota) -> Change:
        remove = self.client.security.remove_quota
        return Change(
            "removed", partial(remove, principal=value.principal, namespace=value.namespace)
        )
