"""Compares and changes SNS subscriptions.

A subscription is identified by its topic and its queue, and its attributes can change. The broker
stores it as one binding, and as a second one if it has a dead-letter queue.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from copy import deepcopy
from functools import partial

from node.api.exchanges import sns_bindings
from node.base.rpc.errors import RequestRefused
from node.definitions.plan.planner import Change, Conflict, Kind, put
from node.definitions.plan.settings import IsSelected, merged
from node.definitions.plan.topology import BindingKind, arguments_of, binding_settings, ends_of
from quorumq.routing import Routing
from quorumq.v1.routing_pb2 import Binding, BindRequest


class SnsSubscriptionKind(Kind[Binding]):
    batch_size = BindingKind.batch_size

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._bindings = BindingKind(routing)
        self._redrives: set[Hashable] | None = None  # the keys of the cluster's redrive bindings

    def key(self, value: Binding) -> Hashable:
        return *ends_of(value), value.routing_key

    def limited(self, current: Binding, wanted: Binding, is_selected: IsSelected) -> Binding:
        attributes = merged(binding_settings(current), binding_settings(wanted), is_selected)
        subscription = deepcopy(wanted)
        subscription.ClearField("arguments")
        subscription.arguments.extend(attributes[name] for name in sorted(attributes))
        return subscription

    async def change(self, current: Binding | None, wanted: Binding) -> Change | None:
        try:
            bindings = sns_bindings.completed(wanted, current)
        except RequestRefused as refused:
            raise Conflict(f"Its {refused.error.message}") from None
        subscription, *redrives = bindings
        is_same = current is not None and arguments_of(current) == arguments_of(subscription)
        if is_same and all([await self._has_redrive(one) for one in redrives]):
            return None
        requests = [BindRequest(namespace=one.namespace, bindings=[one]) for one in bindings]
        return put(current, subscription, partial(self.create_all, [wanted]), requests=requests)

    async def _has_redrive(self, redrive: Binding) -> bool:
        """An earlier release stored a file's RedrivePolicy without the binding that it needs."""
        if self._redrives is None:
            existing = filter(sns_bindings.is_redrive, await self._routing.list_bindings())
            self._redrives = set(map(self._bindings.key, existing))
        return self._bindings.key(redrive) in self._redrives

    async def create_all(self, values: Sequence[Binding]) -> None:
        await self._bindings.create_all(values)

    def removal(self, value: Binding) -> Change:
        return self._bindings.removal(value)
