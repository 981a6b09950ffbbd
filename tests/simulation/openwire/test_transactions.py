"""Checks local transactions, also those that a failover interrupts."""

import pytest

from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.command_codec import encode_frame
from tests.simulation.openwire.client import Thrown, text_of
from tests.simulation.openwire.harness import with_openwire

INPUT, OUTPUT = c.WireQueue("input"), c.WireQueue("output")


async def contents(cluster, destination):
    client = await cluster.connect()
    got = await (await client.consume(destination)).rest()
    await client.close()
    return "".join(map(text_of, got))


@pytest.mark.longer
@with_openwire
async def test_a_rollback_leaves_the_messages_with_their_consumer(cluster):
    client = await cluster.connect()
    await client.send(INPUT, *"abc")
    consumer = await client.consume(INPUT)
    got = await consumer.take(3)
    for end, text in ((client.rollback, "x"), (client.commit, "y")):
        transaction, _ = client.begin()
        client.tell(client.message(OUTPUT, text, transaction=transaction))
        consumer.ack(got[:2], transaction=transaction)
        assert await contents(cluster, OUTPUT) == ""
        await end(transaction)
    assert await consumer.rest() == []
    await client.close()
    assert [await contents(cluster, one) for one in (INPUT, OUTPUT)] == ["c", "y"]


@pytest.mark.longer
@with_openwire
async def test_a_failed_asynchronous_send_fails_the_commit(cluster):
    client = await cluster.connect()
    transaction, _ = client.begin()
    client.tell(client.message(OUTPUT, "a", transaction=transaction))
    client.tell(client.message(OUTPUT, content=b"\0\0\0\x09", transaction=transaction))
    with pytest.raises(Thrown, match=r"TransactionRolledBackException.*9 bytes"):
        await client.commit(transaction)
    with pytest.raises(Thrown, match=r"TransactionRolledBackException.*not open"):
        await client.commit(transaction)
    assert await contents(cluster, OUTPUT) == ""
    for step in range(8):
        with pytest.raises(Thrown, match="does not support XA"):
            await client.call(c.TransactionCommand(client.id, c.XaTransactionId(), step))


@pytest.mark.longer
@pytest.mark.parametrize("fails_over", [False, True])
@with_openwire
async def test_a_commit_of_a_message_that_is_not_held_ends_the_connection(cluster, *, fails_over):
    client = await cluster.connect(is_fault_tolerant=fails_over)
    await client.send(INPUT, *"ab")
    consumer = await client.consume(INPUT)
    got = await consumer.take(2)
    consumer.ack(got[:1])
    transaction, _ = client.begin()
    client.tell(client.message(OUTPUT, "x", transaction=transaction))
    consumer.ack(got, transaction=transaction)
    with pytest.raises(ConnectionError if fails_over else Thrown):
        await client.commit(transaction)
    await client.closed()
    assert [await contents(cluster, one) for one in (INPUT, OUTPUT)] == ["b", ""]


@pytest.mark.longer
@pytest.mark.parametrize("loses_ack", [False, True])
@with_openwire
async def test_a_repeated_transaction_commits_only_if_no_command_was_lost(cluster, *, loses_ack):
    client = await cluster.connect(is_fault_tolerant=True)
    await client.send(INPUT, "a")
    consumer = await client.consume(INPUT)
    got = await consumer.take(1)
    transaction, begin = client.begin()
    send = client.tell(client.message(OUTPUT, "x", transaction=transaction))
    if loses_ack:
        consumer.ack(got, transaction=transaction)
    await cluster.fail_over(client, 1)
    client.write(encode_frame(begin) + encode_frame(send))
    if loses_ack:
        with pytest.raises(Thrown, match=r"RolledBackException.*lost in a failover"):
            await client.commit(transaction)
    else:
        await client.commit(transaction)
    await client.close()
    expected = ["a", "" if loses_ack else "x"]
    assert [await contents(cluster, one) for one in (INPUT, OUTPUT)] == expected


@with_openwire
async def test_copies_from_before_a_failover_are_acknowledged_in_the_clients_order(cluster):
    client = await cluster.connect(is_fault_tolerant=True)
    await client.send(INPUT, *"abcd")
    consumer = await client.consume(INPUT)
    old = await consumer.take(4)
    await cluster.fail_over(client, 1)
    new = await consumer.take(4)
    for duplicate in (new[0], new[2]):
        consumer.ack([duplicate], c.AckType.DELIVERED, first=None)
    transaction, _ = client.begin()
    consumer.ack([old[2], old[0]], transaction=transaction)
    await client.commit(transaction)
    await client.close()
    assert await contents(cluster, INPUT) == "bd"


@pytest.mark.longer
@with_openwire(nodes=3)
async def test_a_commit_without_a_quorum_is_not_reported_as_a_success(cluster):
    client = await cluster.connect()
    await client.send(OUTPUT, "a")
    transaction, _ = client.begin()
    await client.send(OUTPUT, "x", transaction=transaction)
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    with pytest.raises((Thrown, ConnectionError)):
        await client.commit(transaction)
