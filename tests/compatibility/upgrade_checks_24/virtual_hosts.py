"""A virtual host of the release gets its limit, and a user its tags."""

from tests.amqp.management import ManagementCaller

CHANGES = {"vhost-limits/limited/max-queues": {"value": 1}, "users/tagged": {"tags": "team"}}


async def check(cluster, client):
    await client.routing.declare_queue("old", namespace="limited")
    await client.security.create_user("tagged")
    yield
    api = ManagementCaller(cluster.nodes[1])
    for path, body in CHANGES.items():
        assert await api.status("PUT", path, body) == 204
    assert "queue limit" in (await api.refusal("PUT", "queues/limited/new", {}))[1]
    assert (await api.get("users/tagged"))["tags"] == ["team"]
