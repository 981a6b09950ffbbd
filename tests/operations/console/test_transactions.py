"""An operator finds the transaction that holds back a queue, and aborts it."""

import pytest
from playwright.async_api import expect

from node.cli.framework import failures
from quorumq.errors import TransactionAborted
from tests.integration.command import quorumq

pytestmark = pytest.mark.exhaustive

MARKUP = "<b>importer</b>"


async def stall(client, queue, name=None):
    """Leaves a transaction open at offset 0 of a new queue, with a record behind it."""
    await client.routing.declare_queue(queue)
    tx = await client.transaction(name, timeout_ms=600_000).start()
    tx.send(queue, b"open")
    await tx.flush()
    await client.send(queue, b"behind")
    return tx


async def test_the_console_leads_from_a_queue_to_its_transaction(console, client):
    tx = await stall(client, "mail", MARKUP)
    await console.open("transactions")
    await expect(console.row("Transactions", tx.id)).to_contain_text(MARKUP)
    await console.photograph("transactions")
    await console.open("topics/mail/partitions")
    await expect(console.row("Partitions", "Partition 0")).to_contain_text(f"From 0 by {tx.id}")
    await console.shows("keep 2 records from consumers")
    await console.photograph("withheld-topic")
    await console.open("trace?topic=mail&position=0:1")
    await console.shows(f"It waits behind the open transaction {tx.id}")
    await console.photograph("withheld-trace")
    await console.open("queues/default/mail")
    await console.shows(f"Transaction {tx.id} has held back partition 0")
    await console.photograph("withheld-queue")
    await console.follow(tx.id)
    await expect(console.row("Partitions", "mail")).to_be_visible()
    await console.photograph("transaction")
    console.expect_error("404.*DescribeTransaction")  # A poll can race with the abort.
    await console.press("Abort")
    await console.submit("Abort transaction")
    await console.shows("No open transactions")
    with pytest.raises(TransactionAborted, match="an operator aborted it"):
        await tx.commit()
    await console.open("trace?topic=mail&position=0:0")
    await console.shows("No longer; it was aborted")


async def test_the_command_line_leads_from_a_queue_to_its_transaction(cluster, client):
    tx = await stall(client, "jobs", "nightly")
    for command in (
        ("transaction", "list"),
        ("transaction", "describe", "--transactional-id", "nightly"),
        ("topic", "describe", "jobs"),
        ("queue", "list"),
        ("queue", "describe", "jobs"),
        ("lag", "jobs"),
        ("trace", "jobs", "0:1"),
    ):
        ended = await quorumq(cluster, *command)
        assert ended.code == failures.OK, ended
        assert tx.id in ended.out, ended
    assert " stable " in (await quorumq(cluster, "topic", "describe", "jobs")).out
    described = (await quorumq(cluster, "transaction", "describe", tx.id, "-o", "json")).json
    assert described["participants"] == [{"topic": "default/jobs", "partition": 0}]
    assert (await quorumq(cluster, "transaction", "abort", "--yes")).code == failures.USAGE
    assert (await quorumq(cluster, "transaction", "abort", tx.id)).code == failures.USAGE
    assert (await quorumq(cluster, "transaction", "describe", "9-9")).code == failures.NOT_FOUND
    by_name = await quorumq(cluster, "transaction", "describe", "nightly")
    assert by_name.code == failures.USAGE
    assert "use --transactional-id" in by_name.err
    aborted = await quorumq(cluster, "transaction", "abort", tx.id, "--yes", "-o", "json")
    assert aborted.json["state"] in ("ABORTING", "ABORTED")
    (behind,) = await client.pull("jobs", "queue", 10, wait_ms=30_000)
    assert behind.record.value == b"behind"
    assert "its transaction was aborted" in (await quorumq(cluster, "trace", "jobs", "0:0")).out
    await tx.abort()
