"""Sends the requests of provisioning tools to both management APIs, and compares the responses."""

from types import SimpleNamespace

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from node.local_node import free_ports
from tests.amqp.management import ManagementCaller
from tests.amqp.parity.provisioning import REFUSED, REQUESTS, SET_UP, Request, escaped
from tests.amqp.parity.rabbitmq import rabbitmq
from tests.tidy.source import ROOT

# The first test may have to download RabbitMQ.
pytestmark = pytest.mark.timeout(400)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def apis(tmp_path_factory):
    """Yields a caller of RabbitMQ and one of quorumq."""
    ports = free_ports(4)
    folder = tmp_path_factory.mktemp("rabbitmq")
    async with rabbitmq(folder, ports), LocalCluster(1, amqp=True, http=True) as cluster:
        address = SimpleNamespace(http_url=f"http://127.0.0.1:{ports[3]}", settings={})
        pair = ManagementCaller(address, "guest", "guest"), ManagementCaller(cluster.nodes[1])
        for request in SET_UP:
            assert [await outcome(api, request) for api in pair] == [201, 201]
        yield pair


async def outcome(api, request):
    answer = await api.send(request.method, request.path, request.body)
    if answer.status != 200 or not request.fields:
        return answer.status
    items = answer.body if isinstance(answer.body, list) else [answer.body]
    return sorted(([item.get(field) for field in request.fields] for item in items), key=str)


@pytest.mark.parametrize("kind", REQUESTS)
async def test_the_requests_have_the_same_results(apis, kind):
    differences = []
    for request in REQUESTS[kind]:
        theirs, ours = [await outcome(api, request) for api in apis]
        if ours != theirs:
            differences.append(f"{request[:3]}: RabbitMQ {theirs}, quorumq {ours}")
    assert not differences, "\n".join(differences)


@pytest.mark.parametrize(
    "arguments",
    [
        {"x-match": "any", "text": "ä", "empty": "", "flag": True, "number": 2**40, "half": 0.5},
        {"x-stream-partition-order": 0},
        {"list": [1, "a"], "table": {"a": 1}},
    ],
)
async def test_a_binding_is_found_by_its_arguments_and_deleted(apis, arguments):
    path = "bindings/shop/e/amq.headers/q/q"
    for api in apis:
        await api.send("POST", path, {"routing_key": "a b.#", "arguments": arguments})
        (listed,) = await api.get(path)
        assert listed["arguments"] == arguments
        assert await api.status("DELETE", f"{path}/{escaped(listed['properties_key'])}") == 204
        assert await api.get(path) == []


async def test_the_remaining_refusals_are_errors_and_documented(apis):
    manual = (ROOT / "docs/protocols/rabbitmq-management.md").read_text(encoding="utf-8")
    for api in apis:
        await outcome(api, Request("PUT", "vhost-limits/shop/max-queues", {"value": 99}))
    for quotation, request in REFUSED.items():
        theirs, ours = [await outcome(api, request) for api in apis]
        assert (theirs < 300, ours) == (True, 400), request
        assert quotation in manual
