"""Serves DescribeAcls, CreateAcls and DeleteAcls."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from kafka.protocol.admin import acl as wire

from node.api.admin.security import ENTRIES_MAX, AclRule, acl_entry
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.base.work.steps import slices
from node.protocols.kafka.admin.acl_bindings import Binding, BindingFilter, binding_of, rule_of
from node.protocols.kafka.errors import KafkaRefused
from node.protocols.kafka.routes import SUCCESS, KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.topic_lookup import FAILURES, failure
from quorumq.v1 import security_pb2 as pb

_Resource = wire.DescribeAclsResponse.DescribeAclsResource
_FilterResult = wire.DeleteAclsResponse.DeleteAclsFilterResult


class AclRequests(KafkaModule):
    """Shows the cluster's ACL entries as bindings, which are Kafka's form of an ACL."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.DescribeAclsRequest, 1, 3, self._describe)
        yield KafkaRoute(wire.CreateAclsRequest, 1, 3, self._create)
        yield KafkaRoute(wire.DeleteAclsRequest, 1, 3, self._delete)

    async def _describe(self, call: KafkaCall, request: Any) -> Any:
        try:
            selection = _filter(request)
            bindings = await self._bindings(call, "ListAcls")
        except FAILURES as why:
            return wire.DescribeAclsResponse(**failure(call, why), resources=[])
        by_resource = defaultdict[tuple[int, str, int], list[Any]](list)
        for binding in filter(selection.matches, bindings):
            acl = _Resource.AclDescription(
                principal=binding.principal,
                host=binding.host,
                operation=binding.operation,
                permission_type=binding.permission_type,
            )
            resource = binding.resource_type, binding.resource_name, binding.pattern_type
            by_resource[resource].append(acl)
            await pause_if_due()
        resources = await call.rows(
            _Resource(resource_type=kind, resource_name=name, pattern_type=pattern, acls=acls)
            for (kind, name, pattern), acls in by_resource.items()
        )
        return wire.DescribeAclsResponse(**SUCCESS, resources=resources)

    async def _create(self, call: KafkaCall, request: Any) -> Any:
        outcomes: dict[int, dict[str, Any]] = {}
        # The rules by their index in the request, grouped by (is_allow, principal).
        by_principal = defaultdict[tuple[bool, str], dict[int, AclRule]](dict)
        for number, creation in enumerate(request.creations):
            try:
                rule = rule_of(_binding(creation))
                by_principal[not rule.is_deny, rule.principal][number] = rule
            except KafkaRefused as why:
                outcomes[number] = failure(call, why)
            await pause_if_due()
        # Denies come first, so that no right of the request is in force without its exceptions.
        for is_allow, principal in sorted(by_principal, key=lambda group: group[0]):
            rules = by_principal[is_allow, principal]
            for numbers in slices(list(rules), ENTRIES_MAX):
                grant = pb.GrantAccessRequest(entries=[acl_entry(rules[n]) for n in numbers])
                try:
                    await self._security.for_new_user(
                        principal, self._security.grant_access, grant, call.context
                    )
                except RequestRefused as why:
                    outcomes.update(dict.fromkeys(numbers, failure(call, why)))
                await pause_if_due()
        result = wire.CreateAclsResponse.AclCreationResult
        results = (result(**outcomes.get(n, SUCCESS)) for n in range(len(request.creations)))
        return wire.CreateAclsResponse(results=await call.rows(results))

    async def _delete(self, call: KafkaCall, request: Any) -> Any:
        try:
            bindings = await self._bindings(call, "RevokeAccess")
        except RequestRefused as why:
            refused = _FilterResult(**failure(call, why), matching_acls=[])
            return wire.DeleteAclsResponse(filter_results=[refused] * len(request.filters))
        results = []
        for asked in request.filters:
            await asyncio.sleep(0)
            try:
                matching = list(filter(_filter(asked).matches, bindings))
                rules = [rule for binding in matching for rule in bindings[binding]]
                for page in slices(rules, ENTRIES_MAX):
                    revoke = pb.RevokeAccessRequest(entries=map(acl_entry, page))
                    await self._security.revoke_access(revoke, call.context)
            except FAILURES as why:
                results.append(_FilterResult(**failure(call, why), matching_acls=[]))
                continue
            # Each binding is reported once, which bounds the response.
            for binding in matching:
                del bindings[binding]
            rows = await call.rows(
                _FilterResult.DeleteAclsMatchingAcl(**SUCCESS, **b._asdict()) for b in matching
            )
            results.append(_FilterResult(**SUCCESS, matching_acls=rows))
        return wire.DeleteAclsResponse(filter_results=results)

    async def _bindings(self, call: KafkaCall, operation: str) -> dict[Binding, list[AclRule]]:
        """Returns the rules of each binding. Kafka shows both `read` and `consume` as READ."""
        bindings: dict[Binding, list[AclRule]] = {}
        for rule in await self._security.all_acls(operation, call.context):
            if (binding := binding_of(rule)) is not None:
                bindings.setdefault(binding, []).append(rule)
            await pause_if_due()
        return bindings


def _binding(creation: Any) -> Binding:
    return Binding(
        creation.resource_type,
        creation.resource_name,
        creation.resource_pattern_type,
        creation.principal,
        creation.host,
        creation.operation,
        creation.permission_type,
    )


def _filter(asked: Any) -> BindingFilter:
    wanted = BindingFilter(
        asked.resource_type_filter,
        asked.resource_name_filter,
        asked.pattern_type_filter,
        asked.principal_filter,
        asked.host_filter,
        asked.operation,
        asked.permission_type,
    )
    wanted.check()
    return wanted
