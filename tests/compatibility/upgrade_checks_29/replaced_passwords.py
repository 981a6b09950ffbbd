"""Replacing a SCRAM credential deletes the other one that the old release has stored."""

import asyncio

from confluent_kafka.admin import (
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)

from tests.integration.watching import until_none
from tests.kafka.confluent import ConfluentClients
from tests.kafka.wire import WireConnection

USER = "two-mechanisms"
SHA_256, SHA_512 = ScramMechanism.SCRAM_SHA_256, ScramMechanism.SCRAM_SHA_512


def _set_password(cluster, mechanism, password):
    upsertion = UserScramCredentialUpsertion(USER, ScramCredentialInfo(mechanism, 4_096), password)
    with ConfluentClients(cluster.kafka_bootstrap) as kafka:
        kafka.admin.alter_user_scram_credentials([upsertion])[USER].result(60)


def _mechanisms(node):
    with WireConnection(node.kafka_endpoint) as connection:
        answer = connection.call("DescribeUserScramCredentials", 0, users=None)
    results = [result for result in answer.results if result.user == USER]
    return {ScramMechanism(info.mechanism) for one in results for info in one.credential_infos}


async def _replace_and_expect(cluster, password, expected):
    async def differing():
        return [node for node in cluster.nodes.values() if _mechanisms(node) != expected]

    await asyncio.to_thread(_set_password, cluster, SHA_256, password)
    await until_none(differing)


async def check(cluster, client):
    await asyncio.to_thread(_set_password, cluster, SHA_512, b"the first password")
    await _replace_and_expect(cluster, b"the first password", {SHA_256, SHA_512})
    yield
    await _replace_and_expect(cluster, b"the second password", {SHA_256})
