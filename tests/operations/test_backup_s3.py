"""Backs up to SeaweedFS, a real S3-compatible store, which listens on loopback only."""

import os

import pytest

from bench.object_store import BUCKET
from node.base.encryption.keys import Key
from node.cli.framework import failures
from tests.integration.backups import contents, produce
from tests.integration.command import quorumq

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]


async def test_all_commands_work_with_an_object_store(cluster, client, s3, monkeypatch):
    objects, endpoint = s3.client(), s3.endpoint

    async def backup(command, *arguments, store=f"s3://{BUCKET}/site/a/"):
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

    keys = [item["Key"] for item in objects.list_objects_v2(Bucket=BUCKET)["Contents"]]
    assert [key for key in keys if not key.startswith("site/a/")] == ["unrelated"]
    objects.delete_object(Bucket=BUCKET, Key=next(key for key in keys if "/records/" in key))
    assert "is missing" in (await backup("verify")).err
    assert "NoSuchBucket" in (await backup("list", store="s3://absent")).err
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong-secret")
    denied = await backup("list")
    assert (denied.code, "STORE_FAILED" in denied.err) == (failures.OTHER, True)
    assert "wrong-secret" not in denied.err


async def test_an_object_store_holds_encrypted_backups(cluster, client, s3, monkeypatch):
    async def backup(command, *arguments):
        store = f"s3://{BUCKET}/sealed", "--s3-endpoint", s3.endpoint
        return await quorumq(cluster, "-o", "json", "backup", command, *store, *arguments)

    monkeypatch.setenv("QUORUMQ_BACKUP_KEY_COMMAND", f"echo {Key.generate().text}")
    await client.admin.create_topic("orders")
    await produce(client, "orders", [os.urandom(100_000)])
    first, second = (await backup("create")).json, (await backup("create")).json
    assert first["written_bytes"] > 100_000 > 10_000 > second["written_bytes"]
    assert (await backup("prune", "--keep", "1", "--yes")).json["removed_backups"]
    assert (await backup("verify")).json["intact"]
    monkeypatch.delenv("QUORUMQ_BACKUP_KEY_COMMAND")
    assert "WRONG_KEY" in (await backup("create")).err
