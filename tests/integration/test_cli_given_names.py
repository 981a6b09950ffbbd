"""Commands accept the name of a virtual host as AMQP clients spell it."""

import asyncio
import shlex

import pytest

from tests.integration.command import quorumq


@pytest.mark.longer
async def test_commands_find_a_queue_in_a_virtual_host(cluster):
    async def run(line):
        return await quorumq(cluster, *shlex.split(line))

    await run("queue create jobs --namespace store/eu")
    described, listed, created, mistyped, quota = await asyncio.gather(
        run("queue describe store/eu/jobs -o json"),
        run("topic list --namespace store/eu --contains jobs"),
        run("topic create store/eu/audit -o json"),
        run("topic create store/us/audit"),
        run("quota set --namespace store/eu --partitions 50 -o json"),
    )
    assert described.json["topic"] == "store.2Feu.esc/jobs"
    assert "store/eu/jobs" in listed.out
    assert created.json["name"] == "store.2Feu.esc/audit"
    assert "BAD_NAME" in mistyped.err
    assert quota.json["namespace"] == "store.2Feu.esc"

    assert "jobs" in (await run("definitions export --namespace store/eu")).out

    await run("acl grant group:eu consume --topic 'store/eu/mail:*'")
    await run("acl grant group:eu describe --namespace store/eu")
    entries = (await run("acl list group:eu -o json")).json
    assert {one["topic"] for one in entries} == {"store.2Feu.esc/mail.3A*", "store.2Feu.esc/*"}

    await run("queue create eu/jobs --namespace store")
    for line in ("queue delete store/eu/jobs --yes", "acl grant group:eu admin --topic store/eu/*"):
        assert "several namespaces" in (await run(line)).err
    await run("queue delete eu/jobs --namespace store --yes")
    await run("queue create store/eu/jobs --namespace default")
    assert "several namespaces" in (await run("queue delete store/eu/jobs --yes")).err
    await run("queue delete store/eu/jobs --namespace default --yes")
    assert (await run("queue delete store/eu/jobs --yes -o json")).json == {"deleted_messages": 0}
    events = (await run("events --contains store/eu/jobs --operation DeleteQueue -o json")).json
    assert {one["namespace"] for one in events} == {"default", "store", "store.2Feu.esc"}
