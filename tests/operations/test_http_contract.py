"""Checks real nodes against the OpenAPI document and against the examples of the manual."""

import asyncio
import json
import os
import re
import sys
from pathlib import Path

import jsonschema_rs
import pytest

from node.local_cluster import LocalCluster
from node.protocols.http.administration import unary_methods
from tests.integration.http_client import HttpCaller
from tests.integration.metrics import get
from tests.operations.schemathesis_hooks import DEAD_LETTERS, TOPIC
from tests.tidy.source import ROOT

NOT_GENERATED = (
    # No address is ever generated. The first two would dial it, and the listings compare it.
    *("AddNode", "CreateMirror", "ListConnections", "ListConsumers"),
    # These could take the only node away.
    *("DrainNode", "RemoveNode", "MoveReplica", "RecoverPartition"),
)
CHECKS = (
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_schema_conformance",
)
# The parts cover all paths. Each names operations whose successful responses must be among those
# that are checked.
PARTS = {
    "data": ("^/(?!admin/|security/)", {"Read", "GetSession"}),
    "security": ("^/security/", {"WhoAmI"}),
    "admin-first": ("^/admin/[A-K]", {"DescribeTopic", "DescribeSubscription"}),
    "admin-second": ("^/admin/[^A-K]", {"ListLeases"}),
}
_EXAMPLE = re.compile(r"^```sh\n(.*?)^```\n(?:\n```json\n(.*?)^```$)?", re.DOTALL | re.MULTILINE)
_VARYING = ("append_time_ms", "timestamp_ms", "receipt", "node_id", "version")


async def run(*command, cwd, **variables):
    """Returns the output of a command that must succeed. It uses no proxy."""
    inherited = {k: v for k, v in os.environ.items() if not k.lower().endswith("_proxy")}
    process = await asyncio.create_subprocess_exec(
        *command,
        cwd=cwd,
        env=inherited | variables,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        output = (await process.communicate())[0].decode()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, output
    return output


def field_names(message, seen=()):
    for field in message.fields:
        yield field.name
        if field.message_type is not None and field.message_type not in seen:
            yield from field_names(field.message_type, (*seen, message))


async def populate(http):
    """Leaves a queue with waiting records, a lease and a dead letter. Returns a settle response."""
    await http.call("admin/CreateTopic", name=DEAD_LETTERS)
    pull = await http.create_queue(TOPIC, partitions=2, dead_letter_topic=DEAD_LETTERS)
    headers = {"text": "a", "count": 2**60, "ratio": 0.5, "none": None}
    records = [{"key": str(n), "value_base64": "/w==", "headers": headers} for n in range(50)]
    await http.call(f"topics/{TOPIC}/records", records=records)
    leased = (await http.call(pull, max_records=2, wait_ms=20_000))["records"]
    return await http.call("settle", receipts=[leased[0]["receipt"]], action="dead_letter")


@pytest.mark.exhaustive
@pytest.mark.timeout(400)
@pytest.mark.parametrize("part", PARTS)
async def test_generated_requests_get_documented_responses(tmp_path, part):
    paths, must_succeed = PARTS[part]
    for _, method in unary_methods():
        names = " ".join(field_names(method.input_type))
        names_an_address = re.search("endpoint|address|host|url|uri", names)
        assert method.name in NOT_GENERATED or not names_an_address, method.name
    async with LocalCluster(1, http=True) as cluster:
        node = cluster.nodes[1]
        http = HttpCaller(node)
        settled, document = await populate(http), (await http.get("openapi.json")).body
        # A receipt cannot be generated, so this response is checked directly.
        jsonschema_rs.validate({"$ref": "#/components/schemas/SettleResponse", **document}, settled)
        await run(
            *(Path(sys.executable).with_name("schemathesis"), "run", "--no-color"),
            f"{node.http_url}/api/v1/openapi.json",
            f"--checks={','.join(CHECKS)}",
            *(f"--exclude-operation-id={name}" for name in NOT_GENERATED),
            f"--include-path-regex={paths}",
            *("--phases=fuzzing", "--max-examples=8", "--seed=30", "--generation-database=none"),
            *("--max-redirects=0", "--request-timeout=60", "--suppress-health-check=all"),
            *("--generation-with-security-parameters=false", "--no-shrink"),
            cwd=tmp_path,
            PYTHONHASHSEED="0",
            PYTHONPATH=str(ROOT),
            SCHEMATHESIS_HOOKS="tests.operations.schemathesis_hooks",
        )
        served = re.findall(r'operation="(\w+)",status="(\d+)"', (await get(node, "/metrics"))[1])
        succeeded = {operation for operation, status in served if status == "200"}
        assert must_succeed <= succeeded
        assert {operation for operation, _ in served}.isdisjoint(NOT_GENERATED)
        assert '"level": "error"' not in node.log_path.read_text()


def without_varying(text):
    return json.loads(text, object_hook=lambda o: {k: k in _VARYING or v for k, v in o.items()})


async def test_the_examples_of_the_manual_print_what_it_shows(tmp_path):
    examples = _EXAMPLE.findall((ROOT / "docs/protocols/http.md").read_text())
    script = "\necho @@@\n".join(code for code, _ in examples)
    async with LocalCluster(1, http=True) as plain, LocalCluster(1, http=True, secure=True) as tls:
        script = script.replace("http://127.0.0.1:9480", plain.nodes[1].http_url)
        script = script.replace("https://127.0.0.1:9480", tls.nodes[1].http_url)
        assert ":9480" not in script
        (tmp_path / "tls").symlink_to(tls.tls.ca_file.parent)
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        output = await run("bash", "-euo", "pipefail", "-c", script, cwd=tmp_path, PATH=path)
    assert sum(bool(shown) for _, shown in examples) >= 6
    for (code, shown), printed in zip(examples, output.split("@@@\n"), strict=True):
        if shown:
            assert without_varying(printed) == without_varying(shown), code
        else:
            assert '"error"' not in printed, code
