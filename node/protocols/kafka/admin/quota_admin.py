"""Serves DescribeClientQuotas and AlterClientQuotas, which `kafka-configs` needs for users."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from kafka.protocol import admin as wire

from node.api.admin.security import DEFAULT_PRINCIPAL
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.errors import invalid_request
from node.protocols.kafka.routes import KafkaModule, KafkaRoute
from node.protocols.kafka.security_errors import FAILURES, SUCCESS, failure
from quorumq.v1 import security_pb2 as pb

_USER = "user"
_EXACT, _DEFAULT, _ANY = 0, 1, 2
_LIMITS = {"producer_byte_rate": "produce_bytes_per_s", "consumer_byte_rate": "consume_bytes_per_s"}
_RATE_LIMIT = 2**53

_Described = wire.DescribeClientQuotasResponse.EntryData
_Altered = wire.AlterClientQuotasResponse.EntryData


class QuotaRequests(KafkaModule):
    """Shows the byte rates of principals as Kafka's quotas of users."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.DescribeClientQuotasRequest, 0, 1, self._describe)
        yield KafkaRoute(wire.AlterClientQuotasRequest, 0, 1, self._alter)

    async def _describe(self, call: KafkaCall, request: Any) -> Any:
        try:
            quotas = await self._security.principal_quotas(call.context)
        except RequestRefused as why:
            return wire.DescribeClientQuotasResponse(**failure(call, why), entries=None)
        # A strict filter selects only entities of the types that it names, and each type once.
        if len(request.components) > 1 or (request.strict and not request.components):
            quotas = []
        entries = []
        for quota in quotas:
            name = None if quota.principal == DEFAULT_PRINCIPAL else quota.principal
            values = [
                _Described.ValueData(key=key, value=float(rate))
                for key, limit in _LIMITS.items()
                if (rate := getattr(quota, limit))
            ]
            if values and all(_matches(one, name) for one in request.components):
                entity = _Described.EntityData(entity_type=_USER, entity_name=name)
                entries.append(_Described(entity=[entity], values=values))
            await call.pace()
        return wire.DescribeClientQuotasResponse(**SUCCESS, entries=entries)

    async def _alter(self, call: KafkaCall, request: Any) -> Any:
        results, security = [], self._security
        for entry in request.entries:
            await asyncio.sleep(0)
            outcome = SUCCESS
            try:
                change = pb.SetQuotaRequest(quota=_quota(entry))
                if request.validate_only:
                    await security.check_quota(change, call.context)
                else:
                    principal = change.quota.principal
                    await security.for_new_user(principal, security.set_quota, change, call.context)
            except FAILURES as why:
                outcome = failure(call, why)
            entity = await call.rows(
                _Altered.EntityData(entity_type=one.entity_type, entity_name=one.entity_name)
                for one in entry.entity
            )
            results.append(_Altered(**outcome, entity=entity))
        return wire.AlterClientQuotasResponse(entries=results)


def _matches(component: Any, name: str | None) -> bool:
    matches = {_EXACT: component.match == name, _DEFAULT: name is None, _ANY: True}
    return bool(component.entity_type == _USER and matches.get(component.match_type))


def _quota(entry: Any) -> pb.Quota:
    if [one.entity_type for one in entry.entity] != [_USER]:
        raise invalid_request("only users have quotas, not client ids or addresses")
    if (name := entry.entity[0].entity_name) == DEFAULT_PRINCIPAL:
        raise invalid_request("* is not a user name; alter the default entity instead")
    quota = pb.Quota(principal=DEFAULT_PRINCIPAL if name is None else name)
    for change in entry.ops:
        if change.key not in _LIMITS:
            raise invalid_request(f"the supported quotas are {' and '.join(_LIMITS)}")
        if not (change.remove or (1 <= change.value < _RATE_LIMIT and change.value.is_integer())):
            raise invalid_request(f"{change.key} must be a positive whole number")
        setattr(quota, _LIMITS[change.key], 0 if change.remove else int(change.value))
    return quota
