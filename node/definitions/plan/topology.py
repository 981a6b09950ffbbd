"""Compares and changes policies, exchanges and bindings.

Each class is a `Kind` of planner.py. `key` identifies a definition. `change` and `removal` only
return a `Change`, which the planner runs later or, in a dry run, checks for a `Loss` of messages.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby

from node.api.policy_rules import (
    BINDINGS_PER_COMMAND_MAX,
    STORAGE_FIELDS,
    lifts_protection,
    with_kept_controls,
)
from node.base.work.steps import slices
from node.definitions.plan.planner import (
    Change,
    Conflict,
    Item,
    Kind,
    Loss,
    fixed_setting,
    loss_of,
    put,
)
from node.definitions.plan.settings import IsSelected, Settings
from node.protocols.amqp.arguments import exchange_declaration
from quorumq import methods
from quorumq.policies import Policies
from quorumq.routing import Routing
from quorumq.v1 import policies_pb2
from quorumq.v1.policies_pb2 import Policy
from quorumq.v1.routing_pb2 import (
    Binding,
    BindRequest,
    DeclareExchangeRequest,
    DeleteExchangeRequest,
    ExchangeConfig,
    ExchangeInfo,
    UnbindRequest,
)

_CHANGEABLE = ("default_alternate_exchange", "arguments_json")  # of an exchange


def lifting_conflict() -> Conflict:
    """A file that lifted a protection could delete the messages in the same run."""
    advice = "Change or delete the policy with `quorumq policy` first."
    return Conflict("Definitions cannot lift the protection that this policy gives.", advice)


def policy_after_deploy(wanted: Policy, current: Policy) -> Policy:
    """Returns a file's policy with the pause and the rate limit that the file does not lift."""
    result = deepcopy(wanted)
    settings = with_kept_controls(wanted.settings, current.settings)
    if settings != wanted.settings:
        result.settings.CopyFrom(settings)
    return result


@dataclass(eq=False)
class PolicyKind(Kind[Policy]):
    policies: Policies
    at_once = 1  # What a policy deletes depends on the others.

    def key(self, value: Policy) -> Hashable:
        return value.namespace, value.name, value.is_operator

    def limited(self, current: Policy, wanted: Policy, is_selected: IsSelected) -> Policy:
        policy = super().limited(current, wanted, is_selected)
        policy.ClearField("earlier_ttls")
        return policy

    async def change(self, current: Policy | None, wanted: Policy) -> Change | None:
        async def check() -> Loss | None:
            return loss_of((await self.policies.put_policy(wanted, validate_only=True)).impact)

        if current is not None:
            current.ClearField("earlier_ttls")  # The broker maintains this field itself.
            wanted = policy_after_deploy(wanted, current)
        if current == wanted:
            return None
        if current is not None and lifts_protection(current, wanted):
            raise lifting_conflict()
        change = replace(self._storing(current, wanted), check=check)
        given = wanted.settings.ListFields()
        storage = {field.name: value for field, value in given if field.name in STORAGE_FIELDS}
        if not storage:
            return change
        interim = deepcopy(wanted)
        interim.settings.CopyFrom((current or Policy()).settings)
        interim.settings.MergeFrom(policies_pb2.PolicySettings(**storage))
        return replace(change, preparation=self._storing(current, interim))

    def _storing(self, current: Policy | None, wanted: Policy) -> Change:
        request = policies_pb2.SetPolicyRequest(policy=wanted)
        return put(current, wanted, partial(self.send, request), requests=[request])

    async def send(self, request: policies_pb2.SetPolicyRequest) -> policies_pb2.SetPolicyResponse:
        return await self.policies.put_policy(
            request.policy, allow_data_loss=request.allow_data_loss, consent=request.consent
        )

    def removal(self, value: Policy) -> Change:
        request = policies_pb2.DeletePolicyRequest(
            namespace=value.namespace,
            name=value.name,
            is_operator=value.is_operator,
        )

        async def delete(*, validate_only: bool) -> Loss | None:
            request.validate_only = validate_only
            return loss_of((await self.policies._call(methods.DELETE_POLICY, request)).impact)

        check = partial(delete, validate_only=True)
        return Change("removed", partial(delete, validate_only=False), check, requests=[request])


@dataclass(eq=False)
class ExchangeKind(Kind[ExchangeInfo]):
    routing: Routing

    def key(self, value: ExchangeInfo) -> Hashable:
        return value.namespace, value.name

    async def change(self, current: ExchangeInfo | None, wanted: ExchangeInfo) -> Change | None:
        if current is not None and not _changes_exchange(current.config, wanted.config):
            return None
        request = DeclareExchangeRequest(
            name=wanted.name, namespace=wanted.namespace, config=wanted.config
        )
        declare = partial(self.routing._call, methods.DECLARE_EXCHANGE, request)
        return put(current, wanted, declare, requests=[request])

    def removal(self, value: ExchangeInfo) -> Change:
        request = DeleteExchangeRequest(name=value.name, namespace=value.namespace)
        delete = partial(self.routing._call, methods.DELETE_EXCHANGE, request)
        return Change("removed", delete, requests=[request])


def _changes_exchange(current: ExchangeConfig, asked: ExchangeConfig) -> bool:
    """Returns whether declaring the exchange again would change it. Raises Conflict if a fixed
    setting differs. A declaration can set the default alternate, and add unrecorded arguments."""
    old = {field.name: value for field, value in current.ListFields()}
    new = {field.name: value for field, value in asked.ListFields()}
    for name in ExchangeConfig.DESCRIPTOR.fields_by_name:
        if old.get(name) != new.get(name) and name not in _CHANGEABLE:
            raise fixed_setting(name, current, asked)
    if new.get("default_alternate_exchange") not in (None, old.get("default_alternate_exchange")):
        return True
    is_recorded = current.HasField("arguments_json")
    return not is_recorded and exchange_declaration(asked) != exchange_declaration(current)


@dataclass(eq=False)
class BindingKind(Kind[Binding]):
    """Every field of a binding is a part of its identity, so it is never updated."""

    routing: Routing
    batch_size = BINDINGS_PER_COMMAND_MAX

    def key(self, value: Binding) -> Hashable:
        return *ends_of(value), value.routing_key, *arguments_of(value)

    def limited(self, current: Binding, wanted: Binding, is_selected: IsSelected) -> Binding:
        return wanted

    async def change(self, current: Binding | None, wanted: Binding) -> Change | None:
        if current is not None:
            return None
        request = BindRequest(namespace=wanted.namespace, bindings=[wanted])
        return Change("created", partial(self.create_all, [wanted]), requests=[request])

    async def create_all(self, values: Sequence[Binding]) -> None:
        for namespace, bindings in groupby(values, lambda one: one.namespace):
            for some in slices(list(bindings), BINDINGS_PER_COMMAND_MAX):
                await self.routing.bind_many(some, namespace=namespace)

    def removal(self, value: Binding) -> Change:
        request = UnbindRequest(namespace=value.namespace, bindings=[value])
        return Change(
            "removed", partial(self.routing._call, methods.UNBIND, request), requests=[request]
        )


def binding_settings(binding: Binding) -> Settings:
    return {f"arguments.{argument.name}": argument for argument in binding.arguments}


def arguments_of(binding: Binding) -> list[bytes]:
    return sorted(argument.SerializeToString() for argument in binding.arguments)


def ends_of(binding: Binding) -> tuple[Item, Item]:
    """Returns the source and the destination."""
    to = "queue" if binding.HasField("queue") else "exchange"
    source = Item("exchange", binding.namespace, binding.source)
    return source, Item(to, binding.namespace, getattr(binding, to))
