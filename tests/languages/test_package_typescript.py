"""A project outside the checkout installs the TypeScript package and runs programs with it."""

import asyncio
import json
import os
import re
import shutil
import sys
from pathlib import Path

import pytest
import pytest_asyncio

from tests.languages.quick_start import check_quick_start, code_blocks, succeeds
from tests.tidy.source import ROOT

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.language("typescript")]

LIBRARY = ROOT / "clients/typescript"
README = LIBRARY / "README.md"
EXAMPLES = code_blocks(README, "ts")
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
    """Returns a folder with the README's snippets, as 0.ts, 1.ts and so on, whose types are right.

    OpenTelemetry is installed only for that check, so the tests show that nothing else needs it.
    """
    folder = tmp_path_factory.mktemp("typescript")
    await succeeds(["make", "package"], LIBRARY)
    (folder / "package.json").write_text(json.dumps({"type": "module"}))
    version = json.loads((LIBRARY / "package.json").read_text())["version"]
    tarball = LIBRARY / f"build/quorumq-client-{version}.tgz"
    install = ["npm", "install", "--prefer-offline", "--no-audit", "--no-fund"]
    await succeeds([*install, str(tarball), "zod@4", "@types/node@26"], folder)
    opentelemetry = folder / "node_modules/@opentelemetry/api"
    opentelemetry.parent.mkdir(exist_ok=True)
    opentelemetry.symlink_to(LIBRARY / "node_modules/@opentelemetry/api")
    (folder / "context.d.ts").write_text(CONTEXT)
    for number, block in enumerate(EXAMPLES):
        (folder / f"{number}.ts").write_text(block)
    options = {"strict": True, "module": "nodenext", "target": "es2022", "lib": ["es2022"]}
    (folder / "tsconfig.json").write_text(json.dumps({"compilerOptions": options}))
    await succeeds([str(LIBRARY / "node_modules/.bin/tsc"), "--noEmit"], folder)
    opentelemetry.unlink()
    return folder


async def run_script(project, cluster, script: str) -> str:
    command = ["node", "--input-type=module", "--eval", PRELUDE + script]
    async with asyncio.timeout(60):
        return await succeeds(command, project, QUORUMQ_SERVERS=cluster.servers)


async def stored_values(observer) -> list[bytes]:
    return [record.value async for record in observer.reader("jobs", follow=False)]


def example_with(text: str) -> list[str]:
    """Returns the command that runs the only example with this text."""
    (number,) = (number for number, block in enumerate(EXAMPLES) if text in block)
    return ["node", f"{number}.ts"]


async def test_the_sender_and_the_worker_of_the_readme(project, cluster):
    lines = [line for line in EXAMPLES[1].splitlines() if line and not line.startswith("import")]
    assert len(lines) <= 10
    for _ in range(2):
        await check_quick_start(
            cluster, project, producer=["node", "0.ts"], worker=["node", "1.ts"]
        )


@pytest.mark.parametrize(("text", "output"), [("jsonCodec", "90n\n"), ("replyTopic", "1250\n")])
async def test_other_programs_of_the_readme(project, cluster, text, output):
    assert await succeeds(example_with(text), project, QUORUMQ_SERVERS=cluster.servers) == output


@pytest.mark.exhaustive
async def test_the_test_of_the_readme(project):
    path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
    assert "pass 1" in await succeeds(example_with("DevCluster"), project, PATH=path)


async def test_the_test_helper_says_how_to_install_the_server(project):
    script = """
        import { DevCluster } from "@quorumq/client/testing";
        process.env.PATH = process.cwd();
        await DevCluster.start().catch((error) => console.log(error.message));
    """
    assert "pip install" in await succeeds(["node", "--input-type=module", "-e", script], project)


@pytest.mark.exhaustive
@pytest.mark.parametrize("linked", [False, True])
async def test_a_fresh_clone_is_installed_with_npm_alone(tmp_path, linked):
    clone, folder = tmp_path / "clone", tmp_path / "project"
    tracked = await succeeds(["git", "ls-files", "LICENSE", "proto", "clients/typescript"], ROOT)
    for name in tracked.splitlines():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, clone / name)
    folder.mkdir()
    (commands,) = code_blocks(README, "sh")
    commands = "npm install CHECKOUT/clients/typescript" if linked else commands
    await succeeds(["sh", "-ec", commands.replace("CHECKOUT", str(clone))], folder)
    script = 'console.log(typeof (await import("@quorumq/client")).Runner)'
    assert await succeeds(["node", "--input-type=module", "-e", script], folder) == "function\n"
    assert (folder / "node_modules/@quorumq/client/LICENSE").is_file()


async def test_sends_requests_and_checks_let_an_idle_script_end(project, cluster, observer):
    script = """
        await client.admin.createTopic("replies");
        const options = { replyTopic: "replies", timeoutMs: 500 };
        await client.request("jobs", { value: "ask" }, options).catch((e) => console.log(e.reason));
        console.log((await client.status()).ready);
        const value = Buffer.alloc(1);
        for (const number of [0, 1, 2]) client.send("jobs", { value: value.fill(number) });
    """
    assert await run_script(project, cluster, script) == "TIMEOUT\ntrue\n"
    assert (await stored_values(observer))[-3:] == [b"\0", b"\1", b"\2"]


async def test_values_are_encoded_in_every_way_to_send(project, cluster, observer):
    script = """
        const { queue } = await client.routing.declareQueue("mail");
        await (await client.producer("jobs")).sendAndWait({ value: { by: "producer" } });
        await client.transaction((tx) => tx.publish("", { subject: "mail", value: [1n] }));
        await client.routing.publish("", { subject: "mail", value: [2n] });
        await client.schedules.create({ queue: "mail", record: { value: [3n] } });
        const reader = await client.reader(queue.topic);
        for (const _ of [1, 2, 3]) console.log(await client.decode(await reader.receive()));
        client.send("jobs", { value: { by: "send" } });
        await client.close();
    """
    assert await run_script(project, cluster, script) == "[ 1 ]\n[ 2 ]\n[ 3 ]\n"
    assert await stored_values(observer) == [b'{"by":"producer"}', b'{"by":"send"}']


async def test_a_reply_that_cannot_be_sent_fails_its_request_and_a_shutdown_does_not(
    project, cluster, observer
):
    script = """
        const { Runner } = await import("@quorumq/client");
        await client.admin.createTopic("replies");
        const runner = new Runner();
        runner.handle("jobs", "workers", { type: "text", replies: true }, (kind, { signal }) => {
            if (kind !== "slow") return { map: new Map(), large: "x".repeat(2 ** 21) }[kind];
            runner.stop();
            return new Promise((_, reject) => signal.addEventListener("abort", reject));
        });
        const running = runner.run({ client, shutdownTimeoutMs: 0 });
        for (const value of ["map", "large", "nothing"]) {
            const asking = client.request("jobs", { value }, { replyTopic: "replies" });
            console.log("reply", await asking.catch((error) => error.reason));
        }
        const headers = { "reply-to": "replies", "correlation-id": "a" };
        await client.send("jobs", { value: "slow", headers });
        await running;
        await client.close();
    """
    replies = re.findall(r"^reply (.*)", await run_script(project, cluster, script), re.MULTILINE)
    assert replies == ["HANDLER_FAILED", "HANDLER_FAILED", "null"]
    assert len([reply async for reply in observer.reader("replies", follow=False)]) == 3
    (kept,) = await observer.pull("jobs", "workers", 10)
    assert (kept.record.value, kept.failed_attempts) == (b"slow", 0)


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
