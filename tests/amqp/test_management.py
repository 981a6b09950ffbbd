"""Checks RabbitMQ's management API on real nodes. Each test has a virtual host of its own."""

from __future__ import annotations

import asyncio

import aio_pika
import pytest

from cluster.addresses import port_of
from node.local_cluster import LocalCluster
from tests.amqp.management import ManagementCaller, segment
from tests.kafka.waiting import PATIENCE_S

ARGUMENTS = {"x-queue-type": "quorum", "x-max-length": 0, "x-overflow": "reject-publish-dlx"}
DELAYED = {"type": "x-delayed-message", "durable": True, "arguments": {"x-delayed-type": "headers"}}
MATCH = {"x-match": "any", "pages": 3, "tags": ["a", {"b": True}]}


@pytest.fixture
def api(cluster) -> ManagementCaller:
    return ManagementCaller(cluster.nodes[1])


async def test_a_topology_is_declared_listed_and_deleted(api, name) -> None:
    own = segment("a/b ü+%")
    queue, exchange = f"queues/{name}/{own}", f"exchanges/{name}/x"
    between = f"bindings/{name}/e/x/q/{own}"
    for path, body in ((queue, {"durable": "true", "arguments": ARGUMENTS}), (exchange, DELAYED)):
        assert [await api.status("PUT", path, body) for _ in range(2)] == [201, 204]
        assert (await api.get(path))["arguments"] == body["arguments"]
    assert (await api.get(exchange))["type"] == "x-delayed-message"
    assert len((await api.get(queue))["members"]) == 3

    added = await api.send("POST", between, {"routing_key": "a.# ~", "arguments": MATCH})
    located = f"bindings/{name}/e/x/q/{added.headers['Location']}"
    assert (added.status, (await api.get(located))["arguments"]) == (201, MATCH)
    assert await api.status("POST", f"bindings/{name}/e/amq.topic/e/x", {}) == 201
    assert [one["source"] for one in await api.get(f"{queue}/bindings")] == ["", "x"]
    (incoming,) = await api.get(f"{exchange}/bindings/destination")
    assert (incoming["source"], incoming["properties_key"]) == ("amq.topic", "~")
    assert len(await api.get(f"bindings/{name}")) == 3
    assert len(await api.get(f"exchanges/{name}/amq.default/bindings/source")) == 1
    assert {"name": name} in await api.get("vhosts?columns=name")

    in_use = 400, f"exchange 'x' in vhost '{name}' in use"
    assert await api.refusal("DELETE", f"{exchange}?if-unused=true") == in_use
    assert await api.status("DELETE", f"{queue}/contents") == 204
    for path in (located, exchange, queue):
        assert [await api.status(m, path) for m in ("DELETE", "DELETE", "GET")] == [204, 404, 404]


async def test_bad_requests_are_refused_with_the_cause(api, name) -> None:
    queue = f"queues/{name}/q"
    await api.send("PUT", queue, {})
    for method, path, body, status, cause in (
        ("PUT", queue, {"durable": True}, 400, "inequivalent arg 'durable'"),
        ("PUT", queue, {"durable": 1}, 400, "true or false"),
        ("PUT", queue, {"arguments": {"x-expires": "1"}}, 400, "invalid arg 'x-expires'"),
        ("PUT", queue, {"arguments": {"x-overflow": "\ud800"}}, 400, "surrogate"),
        ("PUT", queue, [], 400, "JSON object"),
        ("PUT", f"queues/{name}/amq.q", {}, 403, "reserved prefix"),
        ("PUT", f"exchanges/{name}/x", {"type": "other"}, 400, "unknown exchange type"),
        ("POST", f"bindings/{name}/e/amq.topic/q/none", {}, 404, "none"),
        ("POST", f"bindings/{name}/e/amq.topic/q/q", {"arguments": {"n": 2**64}}, 400, "encoded"),
        ("GET", f"queues/{name}/none/bindings", None, 404, "no queue 'none'"),
        ("GET", f"queues/{name}/%FF", None, 400, "UTF-8"),
        ("GET", "queues?page=0", None, 400, "page"),
        ("GET", "queues?page=1&page_size=501", None, 400, "page_size"),
        ("GET", "queues?page=1&use_regex=true&name=(", None, 400, "not a regular expression"),
        ("GET", "shovels", None, 404, "does not serve GET '/api/shovels'"),
        ("PUT", f"policies/{name}/p", {"pattern": "", "definition": {}}, 400, "no policy provided"),
        ("PUT", f"policies/{name}/p", {"definition": {"expires": 1}}, 400, "has no pattern"),
        ("PUT", f"policies/{name}/p", rules({"expires": 0}), 400, "0 is not a valid expires"),
        ("PUT", f"policies/{name}/p", rules({"expirse": 1}), 400, "not recognised"),
        ("PUT", f"policies/{name}/p", rules({"expires": 1}, "("), 400, "not a regular expression"),
        ("PUT", f"policies/{name}/p", rules({"expires": 1}, "\ud800"), 400, "surrogate"),
        ("PUT", f"operator-policies/{name}/p", rules({"alternate-exchange": "x"}), 400, "operator"),
        ("DELETE", f"policies/{name}/p", None, 404, "no policy 'p'"),
        ("POST", "definitions", {"queues": [{}]}, 400, "queues[0] has no name"),
    ):
        found = await api.refusal(method, path, body)
        assert found[0] == status, found
        assert cause in found[1]
    assert (await api.send("GET", "v1/other")).refusal == (404, "BAD_REQUEST")


async def test_web_pages_cannot_use_the_api(api, name) -> None:
    for headers in (
        {"Origin": "http://other.example"},
        {"Sec-Fetch-Site": "cross-site"},
        {"Host": "other.example"},
    ):
        assert await api.status("GET", "overview", headers=headers) == 403
        assert await api.status("PUT", f"queues/{name}/q", {}, headers=headers) == 403
    plain = {"Content-Type": "text/plain"}
    assert await api.status("POST", "definitions", {"queues": []}, headers=plain) == 415
    assert await api.get(f"queues/{name}") == []


def rules(definition, pattern=""):
    return {"pattern": pattern, "definition": definition}


async def test_policies_are_stored_as_given_and_shown_on_their_resources(api, name) -> None:
    given = rules({"max-length": 9, "ha-mode": "all", "alternate-exchange": "rest"}, "^a")
    path, operator = f"policies/{name}/p", f"operator-policies/{name}/p"
    assert [await api.status("PUT", path, given) for _ in range(2)] == [201, 204]
    assert await api.status("PUT", operator, rules({"max-length": 20, "expires": 10**7})) == 201
    shown = given | {"vhost": name, "name": "p", "apply-to": "all", "priority": 0}
    assert await api.get(f"policies/{name}") == [await api.get(path)] == [shown]
    assert shown in await api.get("policies")
    assert len(await api.get(f"operator-policies/{name}")) == 1

    await api.send("PUT", f"exchanges/{name}/a", {"type": "direct"})
    await api.send("PUT", f"queues/{name}/a", {})
    for kind in ("exchanges", "queues"):
        item = await api.get(f"{kind}/{name}/a")
        assert (item["policy"], item["operator_policy"]) == ("p", "p")
        assert item["effective_policy_definition"] == given["definition"] | {"expires": 10**7}
    assert [await api.status("DELETE", one) for one in (path, path, operator)] == [204, 404, 204]
    assert (await api.get(f"queues/{name}"))[0]["policy"] is None


async def test_the_own_policy_of_a_queue_survives_an_export(api, name) -> None:
    own = {"name": "queue.q.1", **rules({"max-length": 3}, r"^q\.1$"), "apply-to": "queues"}
    given = {"queues": [{"name": "q.1"}], "policies": [own]}
    assert await api.status("POST", f"definitions/{name}", given) == 204
    assert (await api.get(f"definitions/{name}"))["policies"] == [own | {"priority": 0}]
    assert await api.status("DELETE", f"policies/{name}/queue.q.1") == 400


async def test_exported_definitions_recreate_the_topology(api, name) -> None:
    ends = {"source": "x", "destination": "q.(1)", "destination_type": "queue"}
    given = {
        "queues": [{"name": "q.(1)", "arguments": ARGUMENTS}],
        "exchanges": [{"name": "x", **DELAYED}],
        "bindings": [{**ends, "arguments": MATCH}],
        "policies": [
            {
                "name": "all",
                "pattern": r"^(?!amq\.)",
                "definition": {"message-ttl": 5, "alternate-exchange": "rest"},
            }
        ],
    }
    assert await api.status("POST", f"definitions/{name}", given) == 204
    queue = await api.get(f"queues/{name}/q.(1)")
    assert queue["effective_policy_definition"] == given["policies"][0]["definition"]
    policy = await api.get(f"policies/{name}/{segment(queue['policy'])}")
    assert policy["pattern"] == r"^(?!amq\.)"
    await api.send("PUT", f"operator-policies/{name}/cap", rules({"max-length": 9}))

    exported = await api.get(f"definitions/{name}")
    assert [len(exported[section]) for section in given] == [1, 1, 1, 1]
    assert exported["parameters"][0]["value"]["definition"] == {"max-length": 9}
    assert await api.status("POST", f"definitions/{name}2", exported) == 204
    assert await api.get(f"definitions/{name}2") == exported | {"original_vhost_name": f"{name}2"}
    assert {"name": name} in (await api.get("definitions"))["vhosts"]

    queues = [{"name": "s", "arguments": {"x-queue-type": "jms"}}, {"name": "plain"}]
    partly = await api.send("POST", f"definitions/{name}", {"queues": queues})
    assert (partly.status, partly.body["queues"]["created"]) == (400, 1)
    assert "the queue 's': Queues of type jms are not supported" in partly.body["reason"]


async def test_a_stream_is_declared_exported_and_imported(api, name) -> None:
    arguments = {"x-queue-type": "stream", "x-max-age": "7D", "x-max-length-bytes": 5_000_000}
    assert (
        await api.status("PUT", f"queues/{name}/log", {"durable": True, "arguments": arguments})
        == 201
    )
    exported = await api.get(f"definitions/{name}")
    assert await api.status("POST", f"definitions/{name}2", exported) == 204
    copy = await api.get(f"queues/{name}2/log")
    assert (copy["type"], copy["arguments"], copy["messages"]) == ("stream", arguments, 0)
    assert await api.status("DELETE", f"queues/{name}/log/contents") == 400


async def test_a_connection_is_found_and_closed_through_another_node(api, cluster, name) -> None:
    await api.send("PUT", f"vhosts/{name}")
    properties = {"connection_name": "stuck"}
    url = f"amqp://{cluster.nodes[2].amqp_endpoint}/{name}"
    connection = await aio_pika.connect(url, client_properties=properties)
    async with connection:
        channel = await connection.channel()
        await channel.set_qos(1)
        queue, held = await channel.declare_queue("q"), asyncio.Queue()
        await channel.default_exchange.publish(aio_pika.Message(b"one"), "q")
        await queue.consume(held.put, consumer_tag="tag")
        await asyncio.wait_for(held.get(), PATIENCE_S)

        (listed,) = await api.get(f"vhosts/{name}/connections")
        assert (listed["user_provided_name"], listed["node"]) == ("stuck", "quorumq@node2")
        (consumer,) = await api.get(f"consumers/{name}")
        assert (consumer["consumer_tag"], consumer["prefetch_count"]) == ("tag", 1)
        assert consumer["ack_required"]
        assert consumer["channel_details"]["connection_name"] == listed["name"]
        assert (await api.get(f"queues/{name}/q"))["consumer_details"] == [consumer]
        path = f"connections/{segment(listed['name'])}"
        (shown,) = await api.get(f"{path}/channels")
        assert shown["messages_unacknowledged"] == 1
        assert (await api.get("overview"))["object_totals"]["channels"] >= 1
        await api.until(f"vhosts/{name}", lambda one: one.body["messages_unacknowledged"] == 1)

        assert await api.status("DELETE", path, headers={"X-Reason": "stuck"}) == 204
        assert (await api.get(f"queues/{name}/q"))["messages_ready"] == 1
        assert await api.status("GET", path) == 404


async def test_health_checks_pass_and_fail(api, cluster) -> None:
    amqp_port = port_of(cluster.nodes[1].amqp_endpoint)
    for check in (
        *("alarms", "local-alarms", "virtual-hosts", "is-in-service", "ready-to-serve-clients"),
        *(f"port-listener/{amqp_port}", "protocol-listener/amqp091,http"),
        "certificate-expiration/1/years",
    ):
        assert (await api.get(f"health/checks/{check}"))["status"] == "ok"
    assert await api.get("aliveness-test/%2F") == {"status": "ok"}
    for check in ("port-listener/1", "protocol-listener/mqtt"):
        assert await api.refusal("GET", f"health/checks/{check}") == (503, "No active listener")
    assert (await api.get("nodes/quorumq@node3"))["disk_free_alarm"] is False


@pytest.mark.exhaustive
async def test_health_checks_follow_the_loss_of_nodes(api, cluster, name) -> None:
    async def answers(path: str, status: int):
        return (await api.until(path, lambda answer: answer.status == status)).body

    await api.send("PUT", f"queues/{name}/q", {})
    await answers("health/checks/node-is-quorum-critical", 200)
    cluster.nodes[3].kill()
    assert (await answers("health/checks/node-is-quorum-critical", 503))["queues"]
    cluster.nodes[2].kill()
    assert "no leader" in (await answers("aliveness-test/%2F", 503))["reason"]
    assert await api.status("GET", f"queues/{name}/q", headers={"Quorumq-Timeout-Ms": "500"}) == 503


@pytest.mark.exhaustive
async def test_permissive_logins_listed_virtual_hosts_and_the_audit_log(tmp_path) -> None:
    audit = tmp_path / "audit.log"
    settings = {"auth_mode": "permissive", "amqp_virtual_hosts": "/", "audit_file": str(audit)}
    async with LocalCluster(1, http=True, settings=settings) as cluster:
        guest, other = (ManagementCaller(cluster.nodes[1], u, "guest") for u in ("guest", "other"))
        assert await other.status("GET", "version") == 401
        assert await guest.refusal("GET", "queues/shop") == (404, "vhost shop not found")
        assert await guest.status("POST", "definitions", {"queues": [{"name": "q"}]}) == 204
        assert await guest.status("GET", "health/checks/ready-to-serve-clients") == 503
    assert "DeclareQueue" in audit.read_text()


@pytest.mark.exhaustive
async def test_totals_are_left_out_while_a_queue_has_no_leader() -> None:
    async with LocalCluster(3, http=True, amqp=True) as cluster:
        api = ManagementCaller(cluster.nodes[1])
        await api.send("PUT", "queues/%2F/q", {"durable": True})
        cluster.kill(2)
        cluster.kill(3)
        async with asyncio.timeout(PATIENCE_S):
            while (await api.get("overview"))["queue_totals"]:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        assert "messages" not in await api.get("vhosts/%2F")
