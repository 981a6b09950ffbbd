"""Lets the planner compare and declare the queues of an import.

It sends DeclareQueue, as a client does. Unlike PutResource, that lets the name TOPIC::SUBSCRIPTION
stand for an existing subscription.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from copy import deepcopy
from dataclasses import dataclass
from functools import partial

from node.api.policy_rules import refuse_other_config
from node.api.queues.arguments import with_recorded
from node.base.rpc.errors import RequestRefused
from node.definitions.plan.planner import Change, Conflict, Kind, Loss, fixed_setting, loss_of
from node.definitions.plan.settings import (
    IsSelected,
    Settings,
    flat,
    merged,
    merged_message,
    nested,
)
from node.definitions.preview.ordering import planned_call, preview
from node.definitions.rabbitmq.report import ImportItem, ImportReport
from node.protocols.amqp.arguments import InvalidArgument, declared_arguments, queue_config
from node.protocols.amqp.vhosts import vhost_of
from quorumq.routing import Routing
from quorumq.v1.queues_pb2 import DeclareQueueRequest, QueueConfig, QueueInfo

# Returns the change that gives an existing queue these arguments, if there is one.
Redeclare = Callable[[QueueInfo], Awaitable[Change | None]]


def declared_settings(config: QueueConfig) -> Settings:
    flags = {"durable": config.durable, "auto_delete": config.auto_delete}
    return flags | flat({"arguments": declared_arguments(config)})


@dataclass(eq=False)
class DeclaredQueues(Kind[QueueInfo]):
    routing: Routing
    report: ImportReport
    redeclare: Redeclare | None

    def key(self, value: QueueInfo) -> Hashable:
        return value.namespace, value.name

    def limited(self, current: QueueInfo, wanted: QueueInfo, is_selected: IsSelected) -> QueueInfo:
        queue = deepcopy(wanted)
        stated = declared_settings(wanted.config)
        settings = merged(declared_settings(current.config), stated, is_selected)
        if settings != stated:
            declaration = nested(settings)
            try:
                queue.config.CopyFrom(queue_config(declaration.pop("arguments", {}), **declaration))
            except InvalidArgument as error:
                raise Conflict(f"The edit does not suit its other arguments: {error}.") from None
        if wanted.HasField("policy"):
            policy = merged_message(
                current.policy, wanted.policy, lambda name: is_selected(f"settings.{name}")
            )
            policy.ClearField("priority_max")
            queue.policy.CopyFrom(policy)
        return queue

    async def change(self, current: QueueInfo | None, wanted: QueueInfo) -> Change | None:
        request = DeclareQueueRequest(
            name=wanted.name,
            namespace=wanted.namespace,
            config=wanted.config,
            policy=wanted.policy if wanted.HasField("policy") else None,
        )
        declare = partial(self._declare, wanted, request)
        if current is None:
            return Change("created", declare, requests=[request])
        wanted.config.selector = current.config.selector  # The file has no way to state it.
        try:
            refuse_other_config(wanted.name, asked=wanted.config, current=current.config)
        except RequestRefused as error:
            if self.redeclare is not None and (change := await self.redeclare(wanted)):
                return change
            field = error.error.field_violations[0].field.removeprefix("config.")
            raise fixed_setting(field, current.config, wanted.config) from None
        current.policy.ClearField("priority_max")  # Nor can it state the priorities of JMS.
        if wanted.HasField("policy") and wanted.policy != current.policy:
            return Change("updated", declare, partial(self._risk, request), requests=[request])
        recorded = with_recorded(current.config, wanted.config, replaces=True)
        is_same = declared_arguments(recorded) == declared_arguments(current.config)
        return None if is_same else Change("updated", declare, requests=[request])

    async def _declare(self, wanted: QueueInfo, request: DeclareQueueRequest) -> None:
        declared = await self.routing.declare_queue(
            wanted.name,
            namespace=wanted.namespace,
            config=wanted.config,
            policy=wanted.policy if wanted.HasField("policy") else None,
            prefers_shared=True,
            allow_data_loss=request.allow_data_loss,
            consent=request.consent,
        )
        if declared_arguments(declared.queue.config) != declared_arguments(wanted.config):
            item = ImportItem("queue", vhost_of(wanted.namespace), wanted.name)
            advice = "If a node runs an older version, upgrade it and import again."
            self.report.note(item, "Its arguments do not read back as given.", advice)

    async def _risk(self, request: DeclareQueueRequest) -> Loss | None:
        return loss_of((await preview(self.routing, [planned_call(request)])).impact)
