"""Checks that SCRAM clients with a replaced password do not lock out those with the new one."""

import asyncio
from contextlib import suppress

import pytest

from node.api.auth.failed_logins import USER_FAILURES_BURST
from node.protocols.kafka.errors import KafkaCode
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.secured import root
from tests.simulation.kafka.test_logins import is_served, plain, scram, with_kafka_logins
from tests.simulation.kafka.test_security_admin import SHA_256, alter, as_root, upsertion

REFUSED = KafkaCode.SASL_AUTHENTICATION_FAILED
OLD = "the old password"
NEW = "the new password"


async def set_passwords(setup, *passwords):
    for password in passwords:
        request = pb.AlterUserRequest(name="ada", password=password)
        await setup.manage.security.alter_user(request, root())


async def code_of(cluster, password, digest="sha256"):
    return (await scram(cluster, "ada", password, digest))[1]


async def exhaust_attempts(cluster):
    """Returns the last guess, whose refusal is being delayed."""
    for _ in range(USER_FAILURES_BURST - 1):
        assert await code_of(cluster, "a guess") == REFUSED
    last = asyncio.ensure_future(code_of(cluster, "a guess"))
    await asyncio.sleep(0.1)
    assert not last.done()
    return last


@pytest.mark.longer
@pytest.mark.parametrize("digest", ["sha256", pytest.param("sha512", marks=pytest.mark.longer)])
@with_kafka_logins
async def test_a_former_password_is_refused_without_being_counted(cluster, setup, *, digest):
    await setup.user("ada")
    await set_passwords(setup, OLD, "one in between", NEW)
    async with asyncio.timeout(1):
        for _ in range(USER_FAILURES_BURST + 1):
            assert await code_of(cluster, OLD, digest) == REFUSED
        assert await code_of(cluster, NEW, digest) == 0
    assert (await plain(cluster, "ada", OLD))[1] == REFUSED


@pytest.mark.longer
@with_kafka_logins
async def test_a_throttled_host_cannot_test_former_passwords(cluster, setup):
    await setup.user("ada")
    await set_passwords(setup, OLD, NEW)
    guess = await exhaust_attempts(cluster)
    former = asyncio.ensure_future(code_of(cluster, OLD))
    await asyncio.sleep(0.1)
    assert not former.done()
    assert await former == await guess == REFUSED


@with_kafka_logins
async def test_a_stopping_node_does_not_delay_a_refusal(cluster, setup):
    guess = await exhaust_attempts(cluster)
    cluster.nodes[1].kafka.shut_down(within_s=5)
    async with asyncio.timeout(1):
        assert await guess == REFUSED


@pytest.mark.longer
@with_kafka_logins
async def test_former_verifiers_are_bounded_and_revive_no_login(cluster, setup):
    users = cluster.nodes[1].broker.controller.catalog.users
    await setup.user("ada")
    await set_passwords(setup, OLD)
    client, _, _ = await scram(cluster, "ada", OLD)
    first_id = users["ada"].password_id
    await set_passwords(setup, *(f"password {number}" for number in range(4)), OLD)
    assert users["ada"].password_id != first_id
    await asyncio.sleep(5)
    assert not await is_served(client)
    assert len(users["ada"].former_verifiers) == 6
    await set_passwords(setup, "")
    assert users["ada"].known_verifiers == ()


@pytest.mark.exhaustive
@with_kafka_logins
async def test_twenty_clients_whose_password_is_not_recognized_leave_turns(cluster, setup):
    async def retry():
        while True:
            with suppress(ConnectionError):
                assert await code_of(cluster, OLD) == REFUSED
            await asyncio.sleep(0.1)

    await setup.user("ada")
    await set_passwords(setup, OLD)
    assert await alter(await as_root(cluster), upsertion(SHA_256, NEW)) == [0]
    async with asyncio.TaskGroup() as tasks:
        outdated = [tasks.create_task(retry()) for _ in range(20)]
        await asyncio.sleep(20)
        for _ in range(10):
            assert await code_of(cluster, NEW) == 0
            await asyncio.sleep(3)
        for task in outdated:
            task.cancel()
