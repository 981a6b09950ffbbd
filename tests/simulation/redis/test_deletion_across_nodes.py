"""Checks that every node knows of a deletion once its command has returned."""

import pytest

from tests.simulation.redis.harness import ErrorReply, with_redis


@pytest.mark.longer
@with_redis
async def test_an_entry_that_follows_a_deletion_creates_the_stream_again(cluster):
    clients = [cluster.connect(node_id) for node_id in (1, 2, 3)]
    cluster.network.faults.delay_ms_max = 30
    for number in range(6):
        writer, deleter = clients[number % 3], clients[(number + 1 + number // 3) % 3]
        await writer.call("XADD", "s", "*", "age", "old")
        assert await deleter.call("DEL", "s") == 1
        assert await writer.call("XADD", "s", "1", "age", "new") == b"1-0"
        assert await deleter.call("XRANGE", "s", "-", "+") == [[b"1-0", [b"age", b"new"]]]


@pytest.mark.exhaustive
@with_redis
async def test_every_node_knows_that_a_group_was_created_or_destroyed(cluster):
    clients = [cluster.connect(node_id) for node_id in (1, 2, 3)]
    await clients[0].call("XADD", "s", "1", "f", "v")
    cluster.network.faults.delay_ms_max = 30
    read = ["XREADGROUP", "GROUP", "g", "ann", "STREAMS", "s", ">"]
    for number in range(9):
        reader, other = clients[number % 3], clients[(number + 1 + number // 3 % 2) % 3]
        await other.call("XGROUP", "CREATE", "s", "g", "0")
        assert await reader.call(*read) == [[b"s", [[b"1-0", [b"f", b"v"]]]]]
        assert await other.call("XGROUP", "DESTROY", "s", "g") == 1
        with pytest.raises(ErrorReply, match=r"^NOGROUP"):
            await reader.call(*read)
        assert await reader.call("XINFO", "GROUPS", "s") == []
