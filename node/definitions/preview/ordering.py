"""Previews the changes of a dry run together, and finds an order in which they are safe to make.

The changes are separate calls, so every state between them acts on stored messages too. A change of
settings therefore waits until the state after it does nothing that the final state would not do.
If no change qualifies, the next is made anyway, and the preview includes what that loses.

Policies and topics go ahead of new resources if they can, because they decide how those are stored.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass
from enum import Enum, auto
from math import ceil

from google.protobuf.message import Message

from node.api.provisioning.rules import PREVIEWED_CALLS_MAX
from node.base.impact_text import add_up, described_loss
from node.base.records.ingest import BYTES_LIMIT
from node.base.rpc.provisioning_methods import PREVIEW_CALLS
from node.base.work.pace import paced
from node.base.work.steps import slices
from node.definitions.plan.planner import Change, Item, Loss, Planner, Schedule
from node.v1.provisioning_pb2 import (
    PlannedCall,
    PreviewCallsRequest,
    PreviewCallsResponse,
    PreviewedResource,
)
from quorumq.routing import Routing
from quorumq.v1.policies_pb2 import PolicyImpact, ResourceImpact

_STEPS_PER_STAGE_MAX = 24  # Each step takes a preview, so further changes share steps.
_FIELD_OF_REQUEST = {
    field.message_type.full_name: field.name
    for field in PlannedCall.DESCRIPTOR.fields
    if field.message_type
}


class _Stage(Enum):
    """Lists the kinds of changes that can affect messages, in their preferred order."""

    POLICY = auto()
    TOPIC = auto()
    CREATION = auto()
    UPDATE = auto()
    POLICY_REMOVAL = auto()
    REMOVAL = auto()


@dataclass(eq=False)
class _Step:
    """Holds changes that are previewed as one."""

    stage: _Stage
    changes: Sequence[tuple[Item, Change, PlannedCall]]

    @property
    def items(self) -> list[Item]:
        return [item for item, _, _ in self.changes]

    @property
    def calls(self) -> list[PlannedCall]:
        return [call for _, _, call in self.changes]


def planned_call(request: Message, *, creates: bool = False) -> PlannedCall:
    call = PlannedCall(creates=creates)
    getattr(call, _FIELD_OF_REQUEST[request.DESCRIPTOR.full_name]).CopyFrom(request)
    return call


async def schedule_changes(routing: Routing, trial: Planner) -> None:
    """Gives a finished dry run its schedule, and replaces the losses that it has found one change
    at a time. Those stay if the changes are too many for a request."""
    steps = await _steps_of(trial)
    calls = [call for step in steps for call in step.calls]
    trial.schedule = _fixed_schedule(steps)
    if len(calls) > PREVIEWED_CALLS_MAX or sum(call.ByteSize() for call in calls) > BYTES_LIMIT:
        return
    search = _Search(routing, steps)
    await search.run()
    replaced = {item for step in steps if step.stage is not _Stage.REMOVAL for item in step.items}
    announced = {item for item, _ in search.losses}
    others = [
        (item, loss)
        for item, loss in trial.losses
        if item not in replaced
        or not loss.impact
        # The search announces these resources only once, but each change puts them at risk.
        or (loss.impact.unexamined_resources and item not in announced)
    ]
    trial.losses = search.losses + others
    trial.schedule = search.schedule
    for item in replaced - {item for item, _ in others}:
        trial.shown.pop(item, None)
    trial.shown.update(search.shown)


class _Search:
    """Chooses one step after another, and notes what each adds to the loss."""

    def __init__(self, routing: Routing, steps: list[_Step]) -> None:
        self.schedule = Schedule()
        self.losses: list[tuple[Item, Loss]] = []
        # For each change of settings that has a part in a loss, the preview of the state after it.
        self.shown: dict[Item, PolicyImpact] = {}
        self._routing = routing
        self._steps = steps
        self._taken: tuple[_Step, ...] = ()
        self._previews: dict[tuple[_Step, ...], PreviewCallsResponse] = {(): PreviewCallsResponse()}
        self._announced: dict[str, PreviewedResource] = defaultdict(PreviewedResource)

    async def run(self) -> None:
        final = await self._after(*(one for one in self._steps if one.stage is not _Stage.REMOVAL))
        waiting: list[_Step] = []
        for step in self._in(_Stage.POLICY, _Stage.TOPIC):
            # A policy must not apply in place of a waiting one, which has a higher priority.
            may_lead = not waiting or step.stage is _Stage.TOPIC
            if may_lead and await self._is_harmless(step, final):
                await self._take(step)
            else:
                waiting.append(step)
                await self._prepare(step, final)
        for step in self._in(_Stage.CREATION):
            await self._take(step)
        waiting += self._in(_Stage.UPDATE, _Stage.POLICY_REMOVAL)
        # Without policies, each resource goes directly to its final settings.
        is_any_order_safe = not final.resources and waiting == self._in(_Stage.UPDATE)
        while waiting:
            if is_any_order_safe:
                step = waiting[0]
                self._taken += (step,)
            else:
                step = await self._choose(waiting, final)
                await self._take(step)
            waiting.remove(step)
            self.schedule.postponed.append(step.items)
        for step in self._in(_Stage.REMOVAL):
            await self._take(step)

    def _in(self, *stages: _Stage) -> list[_Step]:
        return [step for step in self._steps if step.stage in stages]

    async def _after(self, *steps: _Step) -> PreviewCallsResponse:
        """Returns the preview of the steps taken so far, followed by these."""
        series = *self._taken, *steps
        if series not in self._previews:
            calls = (call for step in series for call in step.calls)
            request = PreviewCallsRequest(calls=calls)
            self._previews[series] = await self._routing._call(PREVIEW_CALLS, request)
        return self._previews[series]

    async def _is_harmless(self, step: _Step, final: PreviewCallsResponse) -> bool:
        state = await self._after(step)
        return not state.resources and _is_within(state, final)

    async def _prepare(self, step: _Step, final: PreviewCallsResponse) -> None:
        """Takes the preparations of a step that has to wait, if they are harmless."""
        parts = [(item, change.preparation) for item, change, _ in step.changes]
        changes = [(item, part, planned_call(part.requests[0])) for item, part in parts if part]
        preparation = _Step(step.stage, changes)
        if changes and await self._is_harmless(preparation, final):
            self._taken += (preparation,)
            self.schedule.prepared.update(preparation.items)

    async def _choose(self, waiting: list[_Step], final: PreviewCallsResponse) -> _Step:
        """Returns the first step that is safe, or else the one that deletes the least."""
        deleted = {}
        for step in waiting:
            state = await self._after(step)
            if _is_within(state, final):
                return step
            deleted[step] = state.impact.deleted_messages
        return min(waiting, key=deleted.__getitem__)

    async def _take(self, step: _Step) -> None:
        state = await self._after(step)
        # A new queue loses messages only through the change that sends it some.
        owners = {_subject_of(call): item for item, _, call in step.changes if not call.creates}
        added: dict[Item, list[ResourceImpact]] = defaultdict(list)
        worse = self._worse(state)
        cause = None
        for resource in worse:
            loser = resource.impact
            owner = owners.get((loser.topic, loser.subscription))
            owner = owner or owners.get((loser.topic.partition("/")[0], loser.queue))
            if owner is None:
                owner = cause = cause or await self._cause_in(step, resource)
            added[owner].append(_beyond(loser, self._announced[_key(resource)].impact))
        if state.impact.may_delete_data and not (added or self.losses):
            added[await self._cause_in(step, None)] = [one.impact for one in state.resources]
        self._taken += (step,)
        self._announced.update((_key(resource), resource) for resource in worse)
        for item, resources in added.items():
            impact = PolicyImpact(may_delete_data=True, warnings=state.impact.warnings)
            impact.unexamined_resources = state.impact.unexamined_resources
            impact.incomplete_resources = state.impact.unexamined_resources
            add_up(impact, resources)
            self.losses.append((item, Loss(described_loss(impact), impact)))
        if added or (self.losses and state.impact.incomplete_resources):
            self.schedule.losing.update(step.items)
            if step.stage is not _Stage.REMOVAL:  # A deletion has the count of its own messages.
                self.shown.update(dict.fromkeys(step.items, state.impact))

    def _worse(self, state: PreviewCallsResponse) -> list[PreviewedResource]:
        """Returns the resources that lose more than has been announced."""
        return [one for one in state.resources if _loses_more(one, self._announced[_key(one)])]

    async def _cause_in(self, step: _Step, resource: PreviewedResource | None) -> Item:
        """Bisects the next step for the change with which the resource's loss begins, or any loss
        if it is None."""
        harmless = 0
        harmful = len(step.changes)
        while harmful - harmless > 1:
            middle = (harmless + harmful) // 2
            state = await self._after(_Step(step.stage, step.changes[:middle]))
            if resource is None:
                loses = state.impact.may_delete_data
            else:
                loses = _key(resource) in map(_key, self._worse(state))
            harmless, harmful = (harmless, middle) if loses else (middle, harmful)
        return step.items[harmful - 1]


def _subject_of(call: PlannedCall) -> tuple[str, str] | None:
    """Returns the topic and subscription, or the namespace and queue, that a call configures."""
    if call.HasField("put_resource"):
        return call.put_resource.resource.topic, call.put_resource.resource.subscription
    if call.HasField("declare_queue"):
        return call.declare_queue.namespace, call.declare_queue.name
    return None


def _key(resource: PreviewedResource) -> str:
    """Returns the key that the resource has in `routes`, if it is a replicated queue."""
    return f"{resource.impact.topic} {resource.impact.subscription or resource.impact.queue}"


def _at_risk(resource: PreviewedResource) -> int:
    endangered = resource.impact.dead_lettered_messages if resource.is_endangered else 0
    return resource.impact.deleted_messages + endangered


def _loses_more(resource: PreviewedResource, other: PreviewedResource) -> bool:
    names = "deleted_messages", "held_messages", "stranded_messages", "expires", "is_incomplete"
    is_worse = any(getattr(resource.impact, name) > getattr(other.impact, name) for name in names)
    return is_worse or _at_risk(resource) > _at_risk(other)


def _beyond(impact: ResourceImpact, announced: ResourceImpact) -> ResourceImpact:
    rest = deepcopy(impact)
    rest.deleted_messages = max(0, impact.deleted_messages - announced.deleted_messages)
    rest.deleted_bytes = max(0, impact.deleted_bytes - announced.deleted_bytes)
    return rest


def _is_within(state: PreviewCallsResponse, final: PreviewCallsResponse) -> bool:
    """Returns whether a state has only present or final routes, and removes only what the final
    one does, by the same route."""
    finals = {_key(resource): resource for resource in final.resources}
    for resource in state.resources:
        key = _key(resource)
        allowed = finals.get(key, PreviewedResource())
        has_final_route = state.routes.get(key) == final.routes.get(key)
        letters_max = allowed.impact.dead_lettered_messages if has_final_route else 0
        if _loses_more(resource, allowed) or resource.impact.dead_lettered_messages > letters_max:
            return False
    return all(final.routes.get(key) == digest for key, digest in state.routes.items())


async def _steps_of(trial: Planner) -> list[_Step]:
    staged = defaultdict(list)
    async for item, change in paced(trial.changes):
        for request in change.requests:
            call = planned_call(request, creates=change.outcome == "created")
            staged[_stage_of(call)].append((item, change, call))
    steps: list[_Step] = []
    for stage in _Stage:
        if changes := staged[stage]:
            count = 1 if stage in (_Stage.CREATION, _Stage.REMOVAL) else _STEPS_PER_STAGE_MAX
            steps += (_Step(stage, some) for some in slices(changes, ceil(len(changes) / count)))
    return steps


def _stage_of(call: PlannedCall) -> _Stage | None:
    match call.WhichOneof("request"):
        case "set_policy":
            return _Stage.POLICY
        case "delete_policy":
            return _Stage.POLICY_REMOVAL
        case "put_resource" if not (call.creates or call.put_resource.resource.subscription):
            return _Stage.TOPIC
        case "put_resource" | "declare_queue" | "declare_exchange" | "bind":
            return _Stage.CREATION if call.creates else _Stage.UPDATE
        case "unbind" | "delete_exchange" | "delete_queue" | "delete_subscription" | "delete_topic":
            return _Stage.REMOVAL
    return None


def _fixed_schedule(steps: list[_Step]) -> Schedule:
    """Returns an order that needs no preview. Policies that name an exchange wait for its bindings,
    unless any policy decides how new queues are stored."""
    policies = [one for step in steps if step.stage is _Stage.POLICY for one in step.changes]
    names_exchange = any(
        call.set_policy.policy.settings.HasField(name)
        for _, _, call in policies
        for name in ("dead_letter_exchange", "alternate_exchange")
    )
    stages = {_Stage.UPDATE, _Stage.POLICY_REMOVAL}
    if names_exchange and not any(change.preparation for _, change, _ in policies):
        stages.add(_Stage.POLICY)
    return Schedule([step.items for step in steps if step.stage in stages])
