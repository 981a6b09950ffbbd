"""Compares and changes the queues of a file that states only what an AMQP client declares.

Such a queue is sent as DeclareQueue, as a client does. Unlike PutResource, that keeps the settings
that no argument describes, needs only the right to create a queue, and accepts a name that stands
for an existing subscription, such as TOPIC::SUBSCRIPTION.
"""

from __future__ import annotations

from collections.abc import Hashable
from copy import deepcopy
from dataclasses import dataclass
from functools import partial

from node.api.policy_rules import refuse_other_config
from node.api.queues.arguments import with_recorded
from node.base.rpc.errors import RequestRefused
from node.definitions.parse import sections as s
from node.definitions.parse.resource_forms import redeclared
from node.definitions.plan.contents import impact_of_call
from node.definitions.plan.kinds import ResourceKind
from node.definitions.plan.planner import Change, Conflict, Kind, Loss, fixed_setting, loss_of
from node.definitions.plan.settings import (
    IsSelected,
    Settings,
    flat,
    merged,
    merged_message,
    nested,
)
from node.definitions.plan.state import ClusterState
from node.definitions.preview.ordering import planned_call
from node.protocols.amqp.arguments import InvalidArgument, declared_arguments, queue_config
from node.store.metadata.topics.model import namespace_of
from node.v1.provisioning_pb2 import Resource
from quorumq import Client, methods
from quorumq.v1.queues_pb2 import DeclareQueueRequest, QueueConfig


def declared_settings(config: QueueConfig) -> Settings:
    flags = {"durable": config.durable, "auto_delete": config.auto_delete}
    return flags | flat({"arguments": declared_arguments(config)})


@dataclass(eq=False)
class DeclarationKind(Kind[Resource]):
    """Its resources come from `resource_forms.declared_queue`."""

    client: Client
    changes_arguments: bool  # Otherwise existing queues keep them, as they do in RabbitMQ.
    _everything: ClusterState | None = None  # All settings of all queues, loaded on first use.

    def key(self, value: Resource) -> Hashable:
        return s.resource_item(value)

    def limited(self, current: Resource, wanted: Resource, is_selected: IsSelected) -> Resource:
        queue = deepcopy(wanted)
        stated = declared_settings(wanted.delivery.declared)
        settings = merged(declared_settings(current.delivery.declared), stated, is_selected)
        if settings != stated:
            declaration = nested(settings)
            try:
                config = queue_config(declaration.pop("arguments", {}), **declaration)
            except InvalidArgument as error:
                raise Conflict(f"The edit does not suit its other arguments: {error}.") from None
            queue.delivery.declared.CopyFrom(config)
        if wanted.delivery.HasField("policy"):
            policy = merged_message(
                current.delivery.policy,
                wanted.delivery.policy,
                lambda name: is_selected(f"settings.{name}"),
            )
            policy.ClearField("priority_max")
            queue.delivery.policy.CopyFrom(policy)
        return queue

    async def change(self, current: Resource | None, wanted: Resource) -> Change | None:
        request = DeclareQueueRequest(
            name=wanted.queue,
            namespace=namespace_of(wanted.topic),
            config=wanted.delivery.declared,
            policy=wanted.delivery.policy if wanted.delivery.HasField("policy") else None,
            prefers_shared=True,
        )
        declare = partial(self.client.routing._call, methods.DECLARE_QUEUE, request)
        if current is None:
            return Change("created", declare, requests=[request])
        old = current.delivery.declared
        request.config.selector = old.selector  # The file has no way to state it.
        try:
            refuse_other_config(request.name, asked=request.config, current=old)
        except RequestRefused as error:
            if self.changes_arguments and (change := await self._change_arguments(wanted, request)):
                return change
            field = error.error.field_violations[0].field.removeprefix("config.")
            raise fixed_setting(field, old, request.config) from None
        current.delivery.policy.ClearField("priority_max")  # Nor can it state those of JMS.
        if request.HasField("policy") and request.policy != current.delivery.policy:
            return Change("updated", declare, partial(self._risk, request), requests=[request])
        recorded = with_recorded(old, request.config, replaces=True)
        is_same = declared_arguments(recorded) == declared_arguments(old)
        return None if is_same else Change("updated", declare, requests=[request])

    async def _change_arguments(
        self, queue: Resource, request: DeclareQueueRequest
    ) -> Change | None:
        """Returns None if the queue is not one that arguments describe."""
        if self._everything is None:
            self._everything = ClusterState(())
            await self._everything.load_resources(self.client)
        current = self._everything.sections[s.QUEUES].get(s.resource_item(queue))
        wanted = None if current is None else redeclared(current, request)
        return None if wanted is None else await ResourceKind(self.client).change(current, wanted)

    async def _risk(self, request: DeclareQueueRequest) -> Loss | None:
        return loss_of(await impact_of_call(self.client, planned_call(request)))
