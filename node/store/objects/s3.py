"""Keeps files in an S3-compatible object store. It needs the optional package boto3."""

from __future__ import annotations

import base64
import hashlib
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, HTTPClientError
from botocore.exceptions import ConnectionError as ConnectionFailed
from urllib3.exceptions import HTTPError

from node.store.objects.store import WRITE_PAUSE_S, StoredFile, StoreFailed
from quorumq import __version__

_RELOAD_PAUSE_S = 5.0  # Creating a client is expensive.
_REFUSED_LOGIN = HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN
_ATTEMPTS = 5
_FIRST_PAUSE_S = 0.1


class S3Store:
    """Implements ObjectStore. Credentials and region come from boto3's usual sources, which are
    read again when the credentials are missing or refused."""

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
        verify = str(ca_file) if ca_file else None
        self._options: dict[str, Any] = {
            "endpoint_url": endpoint,
            "verify": verify,
            "config": config,
        }
        self._reloading = threading.Lock()
        self._reload_at = 0.0
        with self._reporting():
            self._client = self._new_client()

    def put(self, name: str, data: bytes) -> None:
        digest = base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()
        request = {"Bucket": self._bucket, "Key": self._prefix + name, "ContentMD5": digest}
        with self._reporting():
            self._send(lambda client: client.put_object(Body=data, **request))

    def get(self, name: str, start: int = 0, length: int | None = None) -> bytes | None:
        """Reads a file or a byte range. It retries an interrupted download, because boto3 retries
        only until the body begins."""
        request = {"Bucket": self._bucket, "Key": self._prefix + name}
        if start or length is not None:
            request["Range"] = f"bytes={start}-{start + length - 1 if length else ''}"
        attempts = 0
        with self._reporting():
            while True:
                try:
                    response = self._send(lambda client: client.get_object(**request))
                except ClientError as error:
                    if _code(error) == "NoSuchKey":
                        return None
                    if _code(error) == "InvalidRange":
                        return b""
                    raise
                try:
                    with closing(response["Body"]) as body:
                        return bytes(body.read())[:length]
                except BotoCoreError, HTTPError:  # boto3 does not wrap the errors of TLS.
                    attempts += 1
                    if attempts == self._attempts:
                        raise
                time.sleep(_FIRST_PAUSE_S * 2 ** (attempts - 1))

    def files(self, folder: str) -> dict[str, StoredFile]:
        def read(client: Any) -> dict[str, StoredFile]:
            return {
                item["Key"].removeprefix(self._prefix): StoredFile(
                    item["Size"], item["LastModified"].timestamp()
                )
                for page in self._pages(client, folder)
                for item in page.get("Contents", ())
            }

        with self._reporting():
            return self._send(read)

    def folders(self, folder: str) -> list[str]:
        def read(client: Any) -> list[str]:
            return [
                item["Prefix"].removeprefix(self._prefix)
                for page in self._pages(client, folder, Delimiter="/")
                for item in page.get("CommonPrefixes", ())
            ]

        with self._reporting():
            return self._send(read)

    def _pages(self, client: Any, folder: str, **request: str) -> Any:
        paginator = client.get_paginator("list_objects_v2")
        return paginator.paginate(Bucket=self._bucket, Prefix=self._prefix + folder, **request)

    def delete(self, name: str) -> None:
        request = {"Bucket": self._bucket, "Key": self._prefix + name}
        with self._reporting():
            try:
                self._send(lambda client: client.delete_object(**request))
            except ClientError as error:  # Google Cloud Storage reports a missing object.
                if _status(error) != HTTPStatus.NOT_FOUND or _code(error) == "NoSuchBucket":
                    raise

    def _send[T](self, request: Callable[[Any], T]) -> T:
        """Sends a request, and retries after throttling or with reloaded credentials."""
        for _ in range(self._attempts - 1):
            client = self._client
            try:
                return request(client)
            except ConnectionFailed, HTTPClientError:
                raise  # boto3 has already retried these.
            except BotoCoreError:  # Each source of credentials has errors of its own.
                if not self._reload(client):
                    raise
            except ClientError as error:
                if _status(error) == HTTPStatus.TOO_MANY_REQUESTS:
                    time.sleep(WRITE_PAUSE_S)
                elif _status(error) not in _REFUSED_LOGIN or not self._reload(client):
                    raise
        return request(self._client)

    def _reload(self, failed: Any) -> bool:
        """Replaces the `failed` client unless that was done recently. Returns whether there is a
        newer client."""
        with self._reloading:
            if self._client is failed and time.monotonic() >= self._reload_at:
                self._reload_at = time.monotonic() + _RELOAD_PAUSE_S
                self._client = self._new_client()
            return self._client is not failed

    def _new_client(self) -> Any:
        # A session looks for credentials only once, so each client gets a new session.
        return boto3.Session().client("s3", **self._options)

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except (BotoCoreError, ClientError, HTTPError, ValueError) as error:
            raise StoreFailed(f"{self.location}: {error}") from error


def _code(error: ClientError) -> str:
    return str(error.response.get("Error", {}).get("Code"))


def _status(error: ClientError) -> int:
    return int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
