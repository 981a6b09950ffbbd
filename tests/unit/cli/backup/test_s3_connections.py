"""Checks the S3 store against a server with a private CA whose responses break off."""

import os

import pytest

from node.store.objects import s3 as s3_store
from node.store.objects.locations import open_store
from node.store.objects.store import StoreFailed
from quorumq import __version__
from tests.unit.flaky_service import flaky_service

LISTING = b"""<ListBucketResult><Contents><Key>a/file</Key><Size>4</Size>
<LastModified>2026-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>"""


@pytest.mark.longer
def test_downloads_and_listings_are_repeated(tmp_path, monkeypatch):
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
    monkeypatch.setattr(s3_store.boto3, "DEFAULT_SESSION", None)  # It would keep the credentials.
    monkeypatch.setattr(s3_store.time, "sleep", lambda _: None)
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
