"""Calls the SQS listeners of a cluster through boto3, without blocking the event loop."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random
from typing import Any, Literal

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

TIMEOUT_S = 2.5
_AVOIDED_S = 3.0
_THREADS = 32
_RETRIED_CODES = ("RequestThrottled", "Throttled", "RequestTimeout")


class SqsIndeterminate(Exception):
    """The request may or may not take effect."""


class SqsRejected(Exception):
    """The node blamed the request, so an SDK would not repeat it."""


class SqsNodes:
    """Sends each request once, to a random node. Like a load balancer, it avoids a node for a
    while after a failure; otherwise all clients would soon be waiting for an isolated node."""

    def __init__(
        self,
        urls: Iterable[str],
        random: Random,
        *,
        service: Literal["sqs", "sns"] = "sqs",
        access_key: tuple[str, str] = ("unused", "unused"),
        ca_file: str | None = None,
    ) -> None:
        os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
        config = Config(
            connect_timeout=TIMEOUT_S,
            read_timeout=TIMEOUT_S,
            retries={"total_max_attempts": 1},
            max_pool_connections=_THREADS,
            proxies={},
        )
        session = boto3.Session(*access_key, region_name="us-east-1")
        connect: Callable[..., Any] = session.client
        self._clients = [
            connect(service, endpoint_url=url, config=config, verify=ca_file) for url in urls
        ]
        self._avoided_until = dict.fromkeys(self._clients, 0.0)
        self._random = random
        # A new thread inherits the network namespace of the event loop's thread.
        self._threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="boto3")

    async def call(self, operation: str, **parameters: Any) -> Any:
        """Returns the response. Raises SqsIndeterminate or SqsRejected."""
        now = time.monotonic()
        healthy = [client for client, until in self._avoided_until.items() if until <= now]
        client = self._random.choice(healthy or self._clients)
        request = partial(getattr(client, operation), **parameters)
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, request)
        except BotoCoreError as error:
            self._avoided_until[client] = time.monotonic() + _AVOIDED_S
            raise SqsIndeterminate(str(error)) from error
        except ClientError as error:
            status = error.response["ResponseMetadata"]["HTTPStatusCode"]
            if status >= 500 or error.response["Error"]["Code"] in _RETRIED_CODES:
                raise SqsIndeterminate(str(error)) from error
            raise SqsRejected(str(error)) from error

    def close(self) -> None:
        self._threads.shutdown()
        for client in self._clients:
            client.close()
