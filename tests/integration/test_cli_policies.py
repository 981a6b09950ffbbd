"""`quorumq policy`, and the effective settings in descriptions, on real nodes."""

from __future__ import annotations

import asyncio
import json
import re
import shlex

import pytest

import quorumq as library
from node.cli.framework import failures
from tests.integration.command import quorumq

pytestmark = pytest.mark.longer


def has_row(ended, *cells):
    return re.search(r"^ *" + " +".join(map(re.escape, cells)) + " *$", ended.out, re.MULTILINE)


async def test_a_policy_deletes_only_with_consent_and_shows_as_a_source(cluster):
    async def run(line, given=b""):
        return await quorumq(cluster, *shlex.split(line), "--namespace", "ruled", given=given)

    await run("queue create jobs --ack-timeout 1m")
    await run("exchange publish '' --routing-key jobs", b"1\n2\n3\n")
    short = "policy set short --pattern ^j --length-max 1 --alternate-exchange rest"
    tried, refused = await asyncio.gather(run(f"{short} --dry-run -o json"), run(short))
    assert tried.json["impact"]["resources"][0]["deleted_messages"] == 2
    assert refused.code == failures.USAGE
    assert "deletes 2 messages (in 'jobs'). Making it without a terminal needs --yes" in refused.err
    assert (await run("policy list -o json")).json == []
    assert "This change deletes 2 messages" in (await run(f"{short} --yes")).out

    await run("policy set cap --operator --pattern '' --message-ttl 1h --retention 7d")
    await run("exchange create j")
    await quorumq(cluster, "topic", "create", "ruled/log")
    queue, exchange, listed, topic, subscription = await asyncio.gather(
        run("queue describe jobs"),
        run("exchange describe j"),
        run("policy list"),
        quorumq(cluster, "topic", "describe", "ruled/log"),
        quorumq(cluster, "subscription", "describe", "ruled/jobs", "-o", "json"),
    )
    assert has_row(queue, "length_max", "1", "policy short"), queue
    assert has_row(queue, "message_ttl_ms", "1h", "operator policy cap")
    assert has_row(queue, "ack_timeout_ms", "1m", "own")
    assert has_row(exchange, "alternate_exchange", "rest", "policy short"), exchange
    assert has_row(topic, "retention_ms", "7d", "operator policy cap"), topic
    assert subscription.json["effective"]["sources"]["length_max"] == "POLICY"
    assert "message_ttl_ms 1h, retention_ms 7d" in listed.out
    assert re.search(r"jobs .* short +cap", (await run("queue list")).out)

    altered = await quorumq(cluster, "topic", "alter", "ruled/log", "--retention", "30d")
    assert "retention_ms is 7d as long as operator policy cap applies" in altered.err
    warned = await run("policy set short --pattern ^j --dead-letter-queue failed")
    assert "queue 'failed' does not exist" in warned.err
    assert has_row(await run("policy describe short"), "dead_letter_routing_key", "failed")
    assert [(await run("policy delete short")).code for _ in range(2)] == [0, failures.NOT_FOUND]

    def remove():
        with library.blocking.connect(cluster.servers) as client:
            return client.policies.delete_policy("cap", namespace="ruled", is_operator=True)

    assert (await asyncio.to_thread(remove)).existed


async def test_a_policy_protects_until_it_is_set_without_the_flag(cluster):
    async def run(line):
        return await quorumq(cluster, *shlex.split(line), "--namespace", "guarded")

    await run("queue create jobs")
    stored = await run("policy set guard --pattern ^j --protected")
    assert stored.code == failures.OK, stored
    refused = await run("queue delete jobs --yes")
    assert refused.code != failures.OK
    assert "protected by policy guard" in refused.err
    await run("policy set guard --pattern ^j --length-max 9")
    assert (await run("queue delete jobs --yes")).code == failures.OK
    await run("policy delete guard")


async def test_an_import_leaves_out_a_policy_that_deletes_unless_it_is_confirmed(cluster):
    await quorumq(cluster, "queue", "create", "jobs", "--namespace", "full")
    publish = ("exchange", "publish", "", "--routing-key", "jobs", "--namespace", "full")
    await quorumq(cluster, *publish, given=b"1\n2\n")
    policy = {"name": "short", "pattern": "", "definition": {"max-length": 1}}
    given = json.dumps({"policies": [policy]}).encode()
    command = ("import", "rabbitmq", "-", "--vhost", "full")
    skipped = await quorumq(cluster, *command, given=given)
    assert skipped.code == failures.REFUSED
    assert "It deletes 1 message (in 'jobs'). Import again with --yes" in skipped.out
    confirmed = await quorumq(cluster, *command, "--yes", "-o", "json", given=given)
    assert confirmed.json["policies"]["created"] == 1
    assert "policy short in full deletes 1 message" in confirmed.err


async def test_the_queue_commands_show_an_ineffective_strategy_and_waiting_letters(cluster):
    async def run(line, given=b""):
        return await quorumq(cluster, *shlex.split(line), "--namespace", "waiting", given=given)

    settings = "--message-ttl 1ms --dead-letter-exchange gone --dead-letter-strategy at-least-once"
    assert "reject-publish" in (await run(f"queue create half {settings}")).err
    assert not (await run(f"queue create whole {settings} --overflow reject-publish")).err
    await run("exchange publish '' --routing-key whole", b"1\n")
    async with asyncio.timeout(30):
        while "waiting dead letters" not in (await run("queue list")).out.lower():
            pass
    assert (await run("queue purge whole --dead-letters --yes")).out.split()[-1] == "1"
    again = "subscription purge waiting/whole --dead-letters --yes"
    assert (await quorumq(cluster, *again.split())).out.split()[-1] == "0"
