"""A project outside the checkout installs the TypeScript package and runs programs with it."""

import asyncio
import json
import re

import pytest
import pytest_asyncio

from tests.languages.quick_start import check_quick_start, code_blocks, succeeds
from tests.tidy.source import ROOT

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.language("typescript")]

LIBRARY = ROOT / "clients/typescript"
# The README's fragments use these names without declaring them.
CONTEXT = """
declare const client: import("@quorumq/client").Client;
declare const producer: import("@quorumq/client").Producer;
declare const consumer: import("@quorumq/client").Consumer;
"""
PRELUDE = """
import { connect } from "@quorumq/client";
const client = await connect();
await client.admin.createTopic("jobs");
await client.admin.createSubscription("jobs", "workers", { kind: "queue", retryDelayMs: 1 });
"""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def project(tmp_path_factory):
    """Returns a folder in which the README's snippets are compiled, as 0.js, 1.js and so on."""
    folder = tmp_path_factory.mktemp("typescript")
    await succeeds(["make", "package"], LIBRARY)
    (folder / "package.json").write_text(json.dumps({"type": "module"}))
    version = json.loads((LIBRARY / "package.json").read_text())["version"]
    tarball = LIBRARY / f"build/quorumq-client-{version}.tgz"
    install = ["npm", "install", "--prefer-offline", "--no-audit", "--no-fund"]
    await succeeds([*install, str(tarball), "@types/node@26"], folder)
    (folder / "context.d.ts").write_text(CONTEXT)
    for number, block in enumerate(code_blocks(LIBRARY / "README.md", "ts")):
        (folder / f"{number}.ts").write_text(block)
    options = {"strict": True, "module": "nodenext", "target": "es2022", "lib": ["es2022"]}
    (folder / "tsconfig.json").write_text(json.dumps({"compilerOptions": options}))
    await succeeds([str(LIBRARY / "node_modules/.bin/tsc")], folder)
    return folder


async def run_script(project, cluster, script: str) -> str:
    command = ["node", "--input-type=module", "--eval", PRELUDE + script]
    async with asyncio.timeout(60):
        return await succeeds(command, project, QUORUMQ_SERVERS=cluster.servers)


async def stored_values(observer) -> list[bytes]:
    return [record.value async for record in observer.reader("jobs", follow=False)]


@pytest.mark.exhaustive
async def test_the_programs_of_the_readme(project, cluster):
    await check_quick_start(cluster, project, producer=["node", "0.js"], worker=["node", "1.js"])


async def test_a_script_without_close_ends_once_its_records_are_stored(project, cluster, observer):
    script = """
        const producer = await client.producer("jobs", { lingerMs: 200, bufferBytesMax: 2000 });
        const value = Buffer.alloc(500);
        for (let number = 0; number < 5; number++) producer.send({ value: value.fill(number) });
    """
    assert await run_script(project, cluster, script) == ""
    assert await stored_values(observer) == [bytes([number]) * 500 for number in range(5)]


async def test_flush_reports_only_the_failures_that_nobody_awaited(project, cluster):
    script = """
        const producer = await client.producer("jobs");
        const report = (error) => console.log(error.reason);
        await producer.send({ partition: 7 }).catch(report);
        producer.sendAndWait({ value: Buffer.alloc(2 ** 21) });
        await producer.flush().catch(report);
        await client.close();
    """
    output = await run_script(project, cluster, script)
    assert output.split() == ["PARTITION_NOT_FOUND", "RECORD_TOO_LARGE"]


async def test_a_generator_is_refused_as_a_handler_and_its_record_stays(project, cluster, observer):
    script = """
        await (await client.producer("jobs")).sendAndWait({ value: "job" });
        async function* generator() {}
        for (const handler of [function* () {}, generator, async () => generator()]) {
            const consumer = await client.consumer("jobs", "workers");
            await consumer.run(handler).catch((error) => console.log(error.name));
            await consumer.close();
        }
        await client.close();
    """
    assert await run_script(project, cluster, script) == "TypeError\n" * 3
    assert [kept.failed_attempts for kept in await observer.pull("jobs", "workers")] == [0]


async def test_an_aborted_send_is_not_stored(project, cluster, observer):
    script = """
        const producer = await client.producer("jobs", { bufferBytesMax: 1 });
        const controller = new AbortController();
        producer.trySend({ value: "first" });
        const waiting = producer.send({ value: "aborted" }, { signal: controller.signal });
        producer.send({ value: "last" });
        controller.abort();
        await waiting.catch((error) => console.log(error.name));
        await client.close();
    """
    assert await run_script(project, cluster, script) == "AbortError\n"
    assert await stored_values(observer) == [b"first", b"last"]


@pytest.mark.exhaustive
async def test_a_handler_that_blocks_the_event_loop_is_named_as_the_cause(project, cluster):
    script = """
        await (await client.producer("jobs")).sendAndWait({ value: "job" });
        const consumer = await client.consumer("jobs", "workers", { sessionTimeoutMs: 5000 });
        await consumer.run((record) => {
            if (record.deliveryCount > 1) consumer.stop();
            else Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 8000);
            record.release();
        });
        await client.close();
    """
    output = await run_script(project, cluster, script)
    assert re.search(r"session.*Likely cause: the event loop was blocked", output), output
