"""Checks the S3 store against servers that refuse requests, or whose responses break off."""

import asyncio
import os
from contextlib import asynccontextmanager

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from node.store.objects import s3 as s3_store
from node.store.objects.locations import open_remote_store, open_store
from node.store.objects.store import StoreFailed
from quorumq import __version__
from tests.unit.flaky_service import flaky_service

LISTING = b"""<ListBucketResult><Contents><Key>a/file</Key><Size>4</Size>
<LastModified>2026-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>"""


pytestmark = pytest.mark.longer


@pytest.fixture(autouse=True)
def isolated(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in {
        "AWS_ACCESS_KEY_ID": "test-key",
        "AWS_SECRET_ACCESS_KEY": "test-secret",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "no_proxy": "127.0.0.1",
    }.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(s3_store.time, "sleep", lambda _: None)


def test_downloads_and_listings_are_repeated(tmp_path):
    with flaky_service(tmp_path) as service:
        service.documents = {"/bucket/a/file": b"data" * 10_000, "/bucket": LISTING}
        store = open_store("s3://bucket/a", service.url, service.ca_file)
        service.breaks = [True, True, False, True]
        assert store.get("file") == b"data" * 10_000
        assert list(store.files("")) == ["file"]
        assert len(service.requests) == 5
        for headers in service.requests:
            assert f"quorumq/{__version__}" in headers["User-Agent"]
            assert "Credential=test-key/" in headers["Authorization"]
        service.breaks = [True] * 5
        with pytest.raises(StoreFailed, match="s3://bucket/a"):
            store.get("file")
        with pytest.raises(StoreFailed, match="CERTIFICATE_VERIFY_FAILED"):
            open_store("s3://bucket/a", service.url).get("file")


@asynccontextmanager
async def answering(answer):
    """Yields a node's store. `answer` returns the status and the error code for a request."""

    async def handle(request):
        status, code = answer(request)
        return web.Response(status=status, text=code and f"<Error><Code>{code}</Code></Error>")

    async with RawTestServer(handle, host="127.0.0.1") as server:
        yield open_remote_store("s3://bucket", f"http://127.0.0.1:{server.port}", None)


async def test_credentials_that_appear_or_change_are_used(tmp_path, monkeypatch):
    def answer(request):
        is_valid = f"Credential={key}/" in request.headers["Authorization"]
        return (204, "") if is_valid else (403, "InvalidAccessKeyId")

    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file := tmp_path / "credentials"))
    monkeypatch.setattr(s3_store, "_RELOAD_PAUSE_S", 0)
    async with answering(answer) as store:
        with pytest.raises(StoreFailed, match="credentials"):
            await asyncio.to_thread(store.delete, "a")
        for key in ("first", "second"):
            file.write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=s\n")
            await asyncio.to_thread(store.delete, "a")


async def test_a_deletion_survives_throttling_and_a_missing_object_but_no_missing_bucket():
    answers = [(429, "TooManyRequests"), (404, "NoSuchKey"), (404, "NoSuchBucket")]
    async with answering(lambda _: answers.pop(0)) as store:
        await asyncio.to_thread(store.delete, "a")
        with pytest.raises(StoreFailed, match="NoSuchBucket"):
            await asyncio.to_thread(store.delete, "a")
