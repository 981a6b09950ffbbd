"""An earlier policy keeps hiding a length limit until an operator confirms the loss."""

from __future__ import annotations

from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client
from tests.amqp.management import ManagementCaller
from tests.integration.command import quorumq
from tests.integration.watching import until_none

_FULL = "hidden-limit"
_EMPTY = "harmless-limit"


def _max_age(queue: str) -> dict[str, object]:
    return {"name": queue, "pattern": f"^{queue}$", "priority": 1, "definition": {"max-age": "7D"}}


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async def repeat_policies() -> None:
        for node in cluster.nodes.values():
            api = ManagementCaller(node)
            for name in (_FULL, _EMPTY):
                assert await api.status("PUT", f"policies/%2F/{name}", _max_age(name)) < 300
            assert await api.status("POST", "definitions", {"policies": [_max_age(_FULL)]}) == 204

    async def state(name: str) -> tuple[str, int]:
        queue = await client.routing.get_queue(name)
        return queue.policy_name, queue.ready_messages

    async def is_unlimited() -> bool:
        return await state(_FULL) != ("one-message", 1)

    await repeat_policies()
    await client.policies.set_policy("one-message", f"^({_FULL}|{_EMPTY})$", length_max=1)
    for name in (_FULL, _EMPTY):
        await client.routing.declare_queue(name)
    for _ in range(3):
        await client.send(_FULL, b"kept")
    yield
    await repeat_policies()
    assert await state(_FULL) == (_FULL, 3)
    assert await state(_EMPTY) == ("one-message", 0)

    warnings = (await client.policies.get_effective_settings(queue=_FULL)).warnings
    assert any("set-matching" in one for one in warnings)
    confirmed = await quorumq(cluster, "policy", "set-matching", _FULL, "rabbitmq", "--yes")
    assert "deletes 2 messages" in confirmed.out
    await until_none(is_unlimited)
