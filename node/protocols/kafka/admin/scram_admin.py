"""Serves DescribeUserScramCredentials and AlterUserScramCredentials."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from kafka.protocol import admin as wire

from node.api.admin.security import SHA_256, SHA_512, SaltedPassword
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.errors import KafkaCode, KafkaRefused
from node.protocols.kafka.routes import KafkaModule, KafkaRoute
from node.protocols.kafka.security_errors import FAILURES, SUCCESS, failure

_MECHANISMS = {1: SHA_256, 2: SHA_512}

_Described = wire.DescribeUserScramCredentialsResponse.DescribeUserScramCredentialsResult
_Altered = wire.AlterUserScramCredentialsResponse.AlterUserScramCredentialsResult
# A change has the number of a mechanism, and the new credential or None for a deletion.
_Change = tuple[int, SaltedPassword | None]


class ScramRequests(KafkaModule):
    """Treats the two verifiers of a user's password as Kafka's SCRAM credentials."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.DescribeUserScramCredentialsRequest, 0, 0, self._describe)
        yield KafkaRoute(wire.AlterUserScramCredentialsRequest, 0, 0, self._alter)

    async def _describe(self, call: KafkaCall, request: Any) -> Any:
        response = wire.DescribeUserScramCredentialsResponse
        try:
            users = await self._security.scram_iterations(call.context)
        except RequestRefused as why:
            return response(**failure(call, why), results=[])
        results = []
        asked = [user.name for user in request.users or ()] or list(users)
        for name, count in Counter(asked).items():
            outcome, infos = SUCCESS, []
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
            await call.pace()
        return response(**SUCCESS, results=results)

    async def _alter(self, call: KafkaCall, request: Any) -> Any:
        by_user = defaultdict[str, list[_Change]](list)
        for one in request.deletions:
            by_user[one.name].append((one.mechanism, None))
            await call.pace()
        for one in request.upsertions:
            credential = SaltedPassword(one.iterations, bytes(one.salt), bytes(one.salted_password))
            by_user[one.name].append((one.mechanism, credential))
            await call.pace()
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
