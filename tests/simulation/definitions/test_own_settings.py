"""A change of settings that no policy has needs the same consent as any other loss."""

from unittest.mock import patch

import click
import pytest

from node.base.rpc.provisioning_methods import PUT_RESOURCE
from node.cli.definitions import command
from node.definitions.errors import DefinitionsRefused
from node.definitions.source import DefinitionsSource
from quorumq.errors import FailedPrecondition
from tests.simulation.definitions.harness import as_root

EXPIRING = """
topics: [{name: orders}]
subscriptions: [{name: audit, topic: orders, kind: stream, idle_expiry_ms: %s}]
"""
# The queue is empty, but its topic keeps the messages for the stream subscription.
COMPACTING = """
queues: [{name: orders, storage: {compaction: %s}}]
subscriptions: [{name: audit, topic: orders, kind: stream}]
"""


async def check_refused(root, old, new, count):
    await root.apply(old)
    for _ in range(3):
        await root.client.send("orders", b"order", key=b"key")
    if "queues" in old:
        await root.client.routing.purge_queue("orders")
    trial = await root.compare(new)
    ((_, loss),) = trial.planner.losses
    assert loss.impact.deleted_messages == count

    with patch("sys.stdin") as stdin:
        stdin.isatty.return_value = False
        with pytest.raises(click.UsageError, match="needs --yes"):
            command._confirm_losses(trial, yes=False, confirms_empty=False)
    with pytest.raises(DefinitionsRefused):
        await DefinitionsSource.parse(new.encode(), "file").apply_without_loss(root.client)
    ((_, change),) = trial.planner.changes
    (request,) = change.requests
    request.allow_data_loss = False
    with pytest.raises(FailedPrecondition, match=f"would delete {count} messages"):
        await root.client.admin._call(PUT_RESOURCE, request)
    assert await root.drift(new)

    assert not (await root.compare(new)).exceeds(trial.lost_messages)
    await root.client.send("orders", b"order", key=b"key")
    if "queues" in old:
        await root.client.routing.purge_queue("orders")
    assert (await root.compare(new)).exceeds(trial.lost_messages)


@as_root
async def test_the_idle_expiry_of_a_stream_subscription(root):
    await check_refused(root, EXPIRING % "2h", EXPIRING % "1h", 3)


@as_root
async def test_compaction_behind_an_empty_queue(root):
    await check_refused(root, COMPACTING % "false", COMPACTING % "true", 2)


@as_root
async def test_a_key_hash_is_applied_exported_and_kept_unless_it_is_given(root):
    await root.apply("topics: [{name: orders, partitions: 2, key_hash: murmur2}]")
    assert await root.drift("topics: [{name: orders, partitions: 2}]") == set()
    await root.apply("topics: [{name: orders, partitions: 2, key_hash: crc32}]")
    assert "key_hash: crc32" in await root.export()
