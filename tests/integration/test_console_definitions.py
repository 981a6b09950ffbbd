"""Checks the console's endpoint for definitions, which runs the engine inside the node."""

import json

import pytest

from tests.integration.http_client import HttpCaller
from tests.real_nodes import cluster_fixture

pytestmark = pytest.mark.longer

PATH = "console/definitions"
PASSWORD = "correct horse"

secured = cluster_fixture(1, http=True, secure=True, scope="module")


@pytest.fixture
def root(secured):
    token = secured.tls.root_token_file.read_text().strip()
    return HttpCaller(secured.nodes[1], {"Authorization": f"Bearer {token}"})


async def test_an_import_is_authorized_and_audited_as_its_caller(secured, root):
    node = secured.nodes[1]
    await root.call("security/CreateUser", name="ada", password=PASSWORD)
    right = {"principal": "ada", "action": "ACL_ACTION_ADMIN", "topic": "lab/*"}
    await root.call("security/GrantAccess", entries=[right])
    session = await HttpCaller(node).post("session", user="ada", password=PASSWORD)
    ada = HttpCaller(node, session.cookie)

    refused = await ada.call(PATH, text="exchanges: [{name: x, namespace: payroll, type: topic}]")
    assert "PERMISSION_DENIED" in refused["problems"][0]

    text = "exchanges: [{name: events, namespace: lab, type: topic}]"
    preview = await ada.call(PATH, text=text)
    assert "events" not in (await ada.get(PATH)).body["text"]
    applied = await ada.call(PATH, text=text, confirmed_digest=preview["digest"])
    assert applied["summary"] == "1 created, 0 updated, 0 removed, 0 unchanged"
    assert "events" in (await ada.get(PATH)).body["text"]

    lines = (line for line in node.log_path.read_text().splitlines() if '"audit":' in line)
    entries = (json.loads(line)["audit"] for line in lines)
    declared = [one for one in entries if one["operation"] == "DeclareExchange"]
    assert {one["principal"] for one in declared} == {"ada"}
    assert {one["outcome"] for one in declared} == {"PERMISSION_DENIED", "STARTED", "OK"}


async def test_a_file_whose_aliases_multiply_is_refused(root):
    lines = [f"x-{n + 1}: &a{n + 1} [{', '.join([f'*a{n}'] * 10)}]" for n in range(6)]
    report = await root.call(PATH, text="\n".join(["x-0: &a0 x", *lines]), name="many.yaml")
    (problem,) = report["problems"]
    assert problem.startswith("many.yaml: line 7: more than 500,000 values")
