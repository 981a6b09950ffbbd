"""Keeps files in an S3-compatible object store. It needs the optional package boto3."""

from __future__ import annotations

import base64
import hashlib
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from urllib3.exceptions import HTTPError

from node.store.objects.store import StoredFile, StoreFailed
from quorumq import __version__

_ATTEMPTS = 5
_FIRST_PAUSE_S = 0.1


class S3Store:
    """Implements ObjectStore. Credentials and region come from boto3's usual sources."""

    def __init__(
        self,
        bucket: str,
        prefix: str,
        endpoint: str | None,
        ca_file: Path | None = None,
        *,
        is_patient: bool = True,
    ) -> None:
        """Without `is_patient`, requests fail sooner, for a caller that retries by itself."""
        self._attempts = _ATTEMPTS if is_patient else 2
        self.location = f"s3://{bucket}/{prefix}"
        self._bucket = bucket
        self._prefix = f"{prefix}/" if prefix else ""
        config = Config(
            retries={"mode": "standard", "max_attempts": _ATTEMPTS if is_patient else 1},
            connect_timeout=10 if is_patient else 4,
            read_timeout=60 if is_patient else 15,
            max_pool_connections=16,
            user_agent_extra=f"quorumq/{__version__}",
            # Many compatible stores reject the trailing checksums that boto3 sends by default.
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
            s3={"payload_signing_enabled": False},  # The signed Content-MD5 covers the body.
        )
        with self._reporting():
            self._client = boto3.client(
                "s3", endpoint_url=endpoint, verify=str(ca_file) if ca_file else None, config=config
            )

    def put(self, name: str, data: bytes) -> None:
        digest = base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()
        with self._reporting():
            self._client.put_object(
                Bucket=self._bucket, Key=self._prefix + name, Body=data, ContentMD5=digest
            )

    def get(self, name: str, start: int = 0, length: int | None = None) -> bytes | None:
        """Repeats a download that breaks off, because boto3 retries only until the body begins."""
        request = {"Bucket": self._bucket, "Key": self._prefix + name}
        if start or length is not None:
            request["Range"] = f"bytes={start}-{start + length - 1 if length else ''}"
        attempts = 0
        with self._reporting():
            while True:
                try:
                    response = self._client.get_object(**request)
                except self._client.exceptions.NoSuchKey:
                    return None
                except ClientError as error:
                    if error.response.get("Error", {}).get("Code") == "InvalidRange":
                        return b""
                    raise
                try:
                    with closing(response["Body"]) as body:
                        return bytes(body.read())[:length]
                except (BotoCoreError, HTTPError):  # boto3 does not wrap the errors of TLS.
                    if (attempts := attempts + 1) == self._attempts:
                        raise
                time.sleep(_FIRST_PAUSE_S * 2 ** (attempts - 1))

    def files(self, folder: str) -> dict[str, StoredFile]:
        paginator = self._client.get_paginator("list_objects_v2")
        with self._reporting():
            return {
                item["Key"].removeprefix(self._prefix): StoredFile(
                    item["Size"], item["LastModified"].timestamp()
                )
                for page in paginator.paginate(Bucket=self._bucket, Prefix=self._prefix + folder)
                for item in page.get("Contents", ())
            }

    def folders(self, folder: str) -> list[str]:
        paginator = self._client.get_paginator("list_objects_v2")
        request = {"Bucket": self._bucket, "Prefix": self._prefix + folder, "Delimiter": "/"}
        with self._reporting():
            return [
                item["Prefix"].removeprefix(self._prefix)
                for page in paginator.paginate(**request)
                for item in page.get("CommonPrefixes", ())
            ]

    def delete(self, name: str) -> None:
        with self._reporting():
            self._client.delete_object(Bucket=self._bucket, Key=self._prefix + name)

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except (BotoCoreError, ClientError, HTTPError, ValueError) as error:
            raise StoreFailed(f"{self.location}: {error}") from error
