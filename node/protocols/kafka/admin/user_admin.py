"""Serves the requests on users' SCRAM credentials and quotas, which `kafka-configs` sends."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from kafka.protocol import admin as wire

from node.api.admin.security import DEFAULT_PRINCIPAL, SHA_256, SHA_512, SaltedPassword
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.protocols.kafka.errors import KafkaCode, KafkaRefused, invalid_request
from node.protocols.kafka.routes import SUCCESS, KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.topic_lookup import FAILURES, failure
from quorumq.v1 import security_pb2 as pb

_MECHANISMS = {1: SHA_256, 2: SHA_512}

_Described = wire.DescribeUserScramCredentialsResponse.DescribeUserScramCredentialsResult
_Altered = wire.AlterUserScramCredentialsResponse.AlterUserScramCredentialsResult
# A change has the number of a mechanism, and the new credential or None for a deletion.
_Change = tuple[int, SaltedPassword | None]

_USER = "user"
# The match types of a quota filter.
_EXACT = 0
_DEFAULT = 1
_ANY = 2
_LIMITS = {"producer_byte_rate": "produce_bytes_per_s", "consumer_byte_rate": "consume_bytes_per_s"}
_RATE_LIMIT = 2**53

_DescribedQuota = wire.DescribeClientQuotasResponse.EntryData
_AlteredQuota = wire.AlterClientQuotasResponse.EntryData


class UserRequests(KafkaModule):
    """Shows a user's two password verifiers as SCRAM credentials, and its byte rates as quotas."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.DescribeUserScramCredentialsRequest, 0, 0, self._describe_scram)
        yield KafkaRoute(wire.AlterUserScramCredentialsRequest, 0, 0, self._alter_scram)
        yield KafkaRoute(wire.DescribeClientQuotasRequest, 0, 1, self._describe_quotas)
        yield KafkaRoute(wire.AlterClientQuotasRequest, 0, 1, self._alter_quotas)

    async def _describe_scram(self, call: KafkaCall, request: Any) -> Any:
        response = wire.DescribeUserScramCredentialsResponse
        try:
            users = await self._security.scram_iterations(call.context)
        except RequestRefused as why:
            return response(**failure(call, why), results=[])
        results = []
        asked = [user.name for user in request.users or ()] or list(users)
        for name, count in Counter(asked).items():
            outcome = SUCCESS
            infos = []
            if count > 1:
                text = "the request names this user twice"
                outcome = failure(call, KafkaRefused(KafkaCode.DUPLICATE_RESOURCE, text))
            elif name not in users:
                text = "the user has no SCRAM credentials"
                outcome = failure(call, KafkaRefused(KafkaCode.RESOURCE_NOT_FOUND, text))
            else:
                infos = [
                    _Described.CredentialInfo(mechanism=number, iterations=users[name][mechanism])
                    for number, mechanism in _MECHANISMS.items()
                    if mechanism in users[name]
                ]
            results.append(_Described(user=name, **outcome, credential_infos=infos))
            await pause_if_due()
        return response(**SUCCESS, results=results)

    async def _alter_scram(self, call: KafkaCall, request: Any) -> Any:
        by_user = defaultdict[str, list[_Change]](list)
        for one in request.deletions:
            by_user[one.name].append((one.mechanism, None))
            await pause_if_due()
        for one in request.upsertions:
            credential = SaltedPassword(one.iterations, bytes(one.salt), bytes(one.salted_password))
            by_user[one.name].append((one.mechanism, credential))
            await pause_if_due()
        results = []
        for name, changes in by_user.items():
            await asyncio.sleep(0)
            outcome = SUCCESS
            try:
                await self._alter_user(call, name, changes)
            except FAILURES as why:
                outcome = failure(call, why)
            results.append(_Altered(user=name, **outcome))
        return wire.AlterUserScramCredentialsResponse(results=results)

    async def _alter_user(self, call: KafkaCall, name: str, changes: Sequence[_Change]) -> None:
        if any(number not in _MECHANISMS for number, _ in changes):
            raise KafkaRefused(KafkaCode.UNSUPPORTED_SASL_MECHANISM, "unknown SCRAM mechanism")
        credentials = {_MECHANISMS[number]: credential for number, credential in changes}
        if len(credentials) < len(changes):
            text = "a credential cannot be altered twice in one request"
            raise KafkaRefused(KafkaCode.DUPLICATE_RESOURCE, text)
        try:
            await self._security.set_scram_credentials(name, credentials, call.context)
        except RequestRefused as refused:
            if refused.reason in ("BAD_NAME", "BAD_REQUEST"):
                code = KafkaCode.UNACCEPTABLE_CREDENTIAL
                raise KafkaRefused(code, refused.error.message) from refused
            raise

    async def _describe_quotas(self, call: KafkaCall, request: Any) -> Any:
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
                _DescribedQuota.ValueData(key=key, value=float(rate))
                for key, limit in _LIMITS.items()
                if (rate := getattr(quota, limit))
            ]
            if values and all(_matches(one, name) for one in request.components):
                entity = _DescribedQuota.EntityData(entity_type=_USER, entity_name=name)
                entries.append(_DescribedQuota(entity=[entity], values=values))
            await pause_if_due()
        return wire.DescribeClientQuotasResponse(**SUCCESS, entries=entries)

    async def _alter_quotas(self, call: KafkaCall, request: Any) -> Any:
        results = []
        security = self._security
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
                _AlteredQuota.EntityData(entity_type=one.entity_type, entity_name=one.entity_name)
                for one in entry.entity
            )
            results.append(_AlteredQuota(**outcome, entity=entity))
        return wire.AlterClientQuotasResponse(entries=results)


def _matches(component: Any, name: str | None) -> bool:
    matches = {_EXACT: component.match == name, _DEFAULT: name is None, _ANY: True}
    return bool(component.entity_type == _USER and matches.get(component.match_type))


def _quota(entry: Any) -> pb.Quota:
    if [one.entity_type for one in entry.entity] != [_USER]:
        raise invalid_request("only users have quotas, not client ids or addresses")
    name = entry.entity[0].entity_name
    if name == DEFAULT_PRINCIPAL:
        raise invalid_request("* is not a user name; alter the default entity instead")
    quota = pb.Quota(principal=DEFAULT_PRINCIPAL if name is None else name)
    for change in entry.ops:
        if change.key not in _LIMITS:
            raise invalid_request(f"the supported quotas are {' and '.join(_LIMITS)}")
        if not (change.remove or (1 <= change.value < _RATE_LIMIT and change.value.is_integer())):
            raise invalid_request(f"{change.key} must be a positive whole number")
        setattr(quota, _LIMITS[change.key], 0 if change.remove else int(change.value))
    return quota
