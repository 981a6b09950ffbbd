"""Tests that a backup keeps policies, and that a restore reports those that it does not bring."""

import asyncio

from tests.simulation.backup.harness import play


def test_a_whole_restore_has_the_policies_and_their_exchange():
    async def scenario(scene):
        routing = scene.client.routing
        await routing.declare_exchange("failed", "fanout", durable=False)
        for name in ("jobs", "dead"):
            await routing.declare_queue(name)
        await routing.bind("failed", queue="dead")
        rules = {"message_ttl_ms": 20_000, "dead_letter_exchange": "failed"}
        await scene.client.policies.set_policy("short", "^jobs$", **rules)
        await scene.client.policies.set_policy("cap", "", is_operator=True, length_max=9)
        await scene.client.send("jobs", b"job")
        await scene.create()
        async with scene.restored() as client:
            assert [one.name for one in await client.policies.list_policies()] == ["cap", "short"]
            await asyncio.sleep(30)
            assert [one.record.value for one in await client.pull("dead", "queue", 9)] == [b"job"]
        await scene.client.policies.delete_policy("short", allow_data_loss=True)
        assert await scene.restore(scene.client, {"jobs": "copy"}) == [
            "the cluster lacks the policy short of namespace default"
        ]

    play(scenario)
