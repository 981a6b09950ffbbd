"""Checks credentials, sessions, ACLs, quotas and auditing on the HTTP port of a secured cluster."""

import asyncio
import base64
import json

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from node.protocols.http.administration import unary_methods
from tests.integration.http_client import HttpCaller, raw_connection
from tests.integration.test_http_api import until_calls
from tests.integration.watching import until_logged, until_none

pytestmark = pytest.mark.longer

PASSWORD = "correct hörse: battery"
ENDED = (401, "UNAUTHENTICATED")
WHO_AM_I = "security/WhoAmI"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def secured():
    settings = {"http_allowed_hosts": "*.example.com", "log_level": "debug"}
    async with LocalCluster(secure=True, http=True, settings=settings) as cluster:
        yield cluster


@pytest.fixture
def root(secured):
    return HttpCaller(secured.nodes[1], bearer(secured.tls.root_token_file.read_text().strip()))


@pytest_asyncio.fixture(loop_scope="session")
async def user(root, topic):
    await root.call("security/CreateUser", name=topic, password=PASSWORD)
    return topic


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


async def grant(root, user, action, topic):
    entry = {"principal": user, "action": f"ACL_ACTION_{action}", "topic": topic}
    await root.call("security/GrantAccess", entries=[entry])


async def log_in(node, **credentials):
    answer = await HttpCaller(node).post("session", **credentials)
    assert answer.status == 200, answer.body
    return answer


async def until_known(secured, cookie):
    """A node that has not heard of a new user yet rejects its session."""

    async def rejecting():
        answers = [await HttpCaller(n, cookie).post(WHO_AM_I) for n in secured.nodes.values()]
        return [answer.body for answer in answers if answer.status != 200]

    await until_none(rejecting)


def audit_entries(node):
    lines = [line for line in node.log_path.read_text().splitlines() if '"audit":' in line]
    return [json.loads(line)["audit"] for line in lines]


async def test_only_the_login_page_and_the_schema_are_public(secured):
    anonymous = HttpCaller(secured.nodes[1])
    calls = [f"{group}/{method.name}" for group, method in unary_methods()]
    for path in (*calls, "topics/t/records", "topics/t/subscriptions/s/pull", "settle"):
        assert (await anonymous.post(path)).refusal == ENDED, path
    refused = await anonymous.get("topics/t/records")
    assert refused.headers["WWW-Authenticate"].startswith("Bearer")
    for path in ("/", "openapi.json"):
        assert (await anonymous.get(path)).status == 200
    session = (await anonymous.get("session")).body
    assert (session["auth_required"], session["principal"]) == (True, None)
    assert "single_sign_on" not in session
    start = await anonymous.post("session/oidc", redirect_uri=f"{secured.nodes[1].http_url}/")
    assert "not configured" in start.body["error"]["message"]
    reader, writer = await raw_connection(secured.nodes[1], b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    assert b"requires TLS" in await reader.read()
    writer.close()


async def test_every_kind_of_credential_is_subject_to_acls(secured, root, user, topic):
    node, path = secured.nodes[2], f"topics/{topic}/records"
    pull = await root.create_queue(topic)
    await grant(root, user, "PRODUCE", topic)
    basic = base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()
    token = (await root.call("security/CreateToken", user=user))["secret"]
    callers = (
        HttpCaller(node, {"Authorization": f"Basic {basic}"}),
        HttpCaller(node, bearer(token)),
        HttpCaller(node, certificate=secured.issue_client_certificate(user)),
        HttpCaller(node, (await log_in(node, token=token)).cookie),
    )
    for caller in callers:
        assert (await caller.get("session")).body["principal"] == user
        for denied in (
            await caller.get(f"{path}?start=latest"),
            await caller.post(pull),
            await caller.post("admin/DeleteTopic", name=topic),
        ):
            assert denied.refusal == (403, "PERMISSION_DENIED")
        await caller.call(path, records=[{"value": "allowed"}])
    seen = {(one["operation"], one["method"], one["host"]) for one in audit_entries(node)}
    methods = ("password", "token", "certificate")
    assert {("Login", "token", "127.0.0.1"), *(("Read", m, "127.0.0.1") for m in methods)} <= seen


async def test_a_session_works_and_ends_on_every_node(secured, user):
    login = await log_in(secured.nodes[1], user=user, password=PASSWORD)
    name_and_value, *attributes = login.headers["Set-Cookie"].split("; ")
    assert name_and_value.startswith("__Host-quorumq-session-")
    assert {"HttpOnly", "SameSite=Strict", "Secure", "Path=/", "Max-Age=43200"} == set(attributes)
    await until_known(secured, login.cookie)
    browser = HttpCaller(secured.nodes[2], login.cookie)
    forged = await browser.send("DELETE", "session", headers={"Origin": "https://127.0.0.1:1"})
    assert forged.status == 403
    proxied = {"Host": "mq.example.com", "Origin": "https://mq.example.com"}
    assert (await browser.send("POST", WHO_AM_I, json={}, headers=proxied)).status == 200
    assert "Max-Age=0" in (await browser.send("DELETE", "session")).headers["Set-Cookie"]
    logged = secured.nodes[3].log_path.stat().st_size
    for node in secured.nodes.values():
        assert (await HttpCaller(node, login.cookie).post(WHO_AM_I)).refusal == ENDED
    await until_logged(secured.nodes[3].log_path, "the session has ended", start=logged)
    assert audit_entries(secured.nodes[3])[-1]["detail"].startswith("the session has ended")
    stale = await browser.get("session")
    assert (stale.body["principal"], "Max-Age=0" in stale.headers["Set-Cookie"]) == (None, True)


async def test_a_session_ends_with_its_credentials(secured, root, user, topic):
    node, pull = secured.nodes[1], await root.create_queue(topic)
    await grant(root, user, "CONSUME", topic)
    created = await root.call("security/CreateToken", user=user)
    by_token = HttpCaller(node, (await log_in(node, token=created["secret"])).cookie)
    by_password = HttpCaller(node, (await log_in(node, user=user, password=PASSWORD)).cookie)

    async def revoke():
        await until_calls(node, 1)
        await root.call("security/RevokeToken", token_id=created["token"]["token_id"])

    polled, _ = await asyncio.gather(by_token.post(pull, wait_ms=60_000), revoke())
    assert polled.refusal == (await by_token.post(WHO_AM_I)).refusal == ENDED
    await by_password.call(WHO_AM_I)
    for disabled in (True, False):
        await root.call("security/AlterUser", name=user, disabled=disabled)
        assert (await by_password.post(WHO_AM_I)).refusal == ENDED


async def test_quotas_ask_the_client_to_retry_later(secured, root, user, topic):
    path, node = f"topics/{topic}/records", secured.nodes[1]
    await root.call("admin/CreateTopic", name=topic)
    await grant(root, user, "ADMIN", topic)
    quota = {"principal": user, "produce_bytes_per_s": 1_024, "consume_bytes_per_s": 1_024}
    await root.call("security/SetQuota", quota=quota)
    caller = HttpCaller(node, (await log_in(node, user=user, password=PASSWORD)).cookie)
    await caller.call(path, records=[{"value": "x" * 200_000}])
    await root.call(path, records=[{"value": "behind the quota"}])
    page = (await caller.get(path)).body
    assert (len(page["records"]), page["more"]) == (1, True)
    for refused in (await caller.post(path, records=[{"value": "x"}]), await caller.get(path)):
        assert refused.refusal == (429, "THROTTLED")
        retry_after_s = int(refused.headers["Retry-After"])
        assert 0 <= retry_after_s * 1000 - refused.body["error"]["retry_after_ms"] < 1000


async def test_secrets_stay_out_of_errors_and_logs(secured, root, user):
    node, secret = secured.nodes[3], "hunter2-is-mistyped"
    anonymous = HttpCaller(node)
    answers = [
        await anonymous.post("session", user=user, password=secret),
        await anonymous.post("session", user=user, password=[secret]),
        await anonymous.get("session", headers=bearer(secret * 2_000)),
        await root.post("security/CreateUser", name="other", password={"is": secret}),
    ]
    assert [answer.status for answer in answers] == [401, 400, 400, 400]
    assert not any("Set-Cookie" in answer.headers for answer in answers)
    assert secret not in repr([answer.body for answer in answers])
    cookie = (await log_in(node, user=user, password=PASSWORD)).cookie["Cookie"].partition("=")[2]
    logs = "".join(one.log_path.read_text() for one in secured.nodes.values())
    assert not any(text in logs for text in (secret, cookie, "battery"))
    failed = [one for one in audit_entries(node) if one["outcome"] == "UNAUTHENTICATED"]
    assert [(one["operation"], one["principal"]) for one in failed[-1:]] == [("Login", user)]


async def test_a_session_outlives_its_node_and_a_sign_out_outlives_its_absence(secured, user):
    login = await log_in(secured.nodes[3], user=user, password=PASSWORD)
    await until_known(secured, login.cookie)
    await secured.stop_node(3)
    browser = HttpCaller(secured.nodes[1], login.cookie)
    assert (await browser.call(WHO_AM_I))["principal"] == user
    assert (await browser.send("DELETE", "session")).status == 200
    await secured.restart(3)
    described = await HttpCaller(secured.nodes[3], login.cookie).get("session")
    assert described.body["session_ended"] == "the session has ended: it was signed out"
