"""Checks that every node knows of a deletion once DEL has returned."""

from tests.simulation.redis.harness import simulate


def test_an_entry_that_follows_a_deletion_creates_the_stream_again():
    async def scenario(cluster):
        clients = [cluster.connect(node_id) for node_id in (1, 2, 3)]
        cluster.network.faults.delay_ms_max = 30
        for number in range(6):
            writer, deleter = clients[number % 3], clients[(number + 1 + number // 3) % 3]
            await writer.call("XADD", "s", "*", "age", "old")
            assert await deleter.call("DEL", "s") == 1
            assert await writer.call("XADD", "s", "1", "age", "new") == b"1-0"
            assert await deleter.call("XRANGE", "s", "-", "+") == [[b"1-0", [b"age", b"new"]]]

    simulate(scenario)
