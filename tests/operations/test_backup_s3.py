"""Backs up to SeaweedFS, a real S3-compatible store, which listens on loopback only."""

import asyncio
import json
import os
import subprocess

import boto3
import pytest
import pytest_asyncio
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from node.cli.framework import failures
from node.local_node import free_ports
from tests.integration.backups import contents, produce
from tests.integration.command import quorumq
from tests.operations.programs import conda_program

pytestmark = pytest.mark.timeout(300)

KEY, SECRET = "test-key", "test-secret"


def seaweed_command(folder, ports):
    identity = {"name": "test", "actions": ["Admin", "Read", "Write", "List"]}
    identity["credentials"] = [{"accessKey": KEY, "secretKey": SECRET}]
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    command = [conda_program("seaweedfs", "4.18", "weed"), "server", f"-dir={folder}", "-s3"]
    command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    command += ["-s3.port.iceberg=0", f"-s3.config={folder}/s3.json"]
    command += ["-master.volumeSizeLimitMB=64", "-volume.max=32", "-volume.minFreeSpace=0"]
    command += ["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]
    for number, server in enumerate(("s3", "master", "volume", "filer")):
        command += [f"-{server}.port={ports[number]}", f"-{server}.port.grpc={ports[number + 4]}"]
    return command


@pytest_asyncio.fixture(loop_scope="session")
async def s3(tmp_path, monkeypatch):
    """Yields a client and the endpoint of a store that has the bucket `backups`."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in {
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "no_proxy": "127.0.0.1",
    }.items():
        monkeypatch.setenv(name, value)
    ports = free_ports(8)
    endpoint = f"http://127.0.0.1:{ports[0]}"
    command = await asyncio.to_thread(seaweed_command, tmp_path, ports)
    with (tmp_path / "weed.log").open("w") as log:
        server = await asyncio.create_subprocess_exec(
            *command, cwd=tmp_path, stdout=log, stderr=subprocess.STDOUT
        )
    try:
        config = Config(retries={"max_attempts": 0})
        client = boto3.Session().client("s3", endpoint_url=endpoint, config=config)
        async with asyncio.timeout(120):
            while not await asyncio.to_thread(accepts_objects, client):
                assert server.returncode is None, (tmp_path / "weed.log").read_text()
                await asyncio.sleep(0.2)
        yield client, endpoint
    finally:
        if server.returncode is None:
            server.kill()
        await server.wait()


def accepts_objects(client):
    try:
        if not client.list_buckets()["Buckets"]:
            client.create_bucket(Bucket="backups")
        client.put_object(Bucket="backups", Key="unrelated", Body=bytes(10_000))
    except (BotoCoreError, ClientError):
        return False
    return True


async def test_all_commands_work_with_an_object_store(cluster, client, s3, monkeypatch):
    objects, endpoint = s3

    async def backup(command, *arguments, store="s3://backups/site/a/"):
        options = ("--s3-endpoint", endpoint, *arguments)
        return await quorumq(cluster, "-o", "json", "backup", command, store, *options)

    await client.admin.create_topic("orders", partitions=2)
    await produce(client, "orders", [os.urandom(500_000) for _ in range(24)], partition=0)
    first = (await backup("create")).json
    await produce(client, "orders", [b"new"], partition=1)
    second = (await backup("create")).json
    assert first["written_bytes"] > 12_000_000 > 10_000 > second["written_bytes"]
    assert (await backup("prune", "--keep", "1", "--yes")).json["removed_backups"] == [
        first["backup_id"]
    ]
    before = await contents(client, "orders")
    await client.admin.delete_topic("orders")
    assert [topic["records"] for topic in (await backup("restore")).json] == [25]
    assert await contents(client, "orders") == before

    keys = [item["Key"] for item in objects.list_objects_v2(Bucket="backups")["Contents"]]
    assert [key for key in keys if not key.startswith("site/a/")] == ["unrelated"]
    objects.delete_object(Bucket="backups", Key=next(key for key in keys if "/records/" in key))
    assert "is missing" in (await backup("verify")).err
    assert "NoSuchBucket" in (await backup("list", store="s3://absent")).err
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong-secret")
    denied = await backup("list")
    assert (denied.code, "STORE_FAILED" in denied.err) == (failures.OTHER, True)
    assert "wrong-secret" not in denied.err
