"""Runs a store for offloaded records: a folder, or SeaweedFS as a real S3-compatible server."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import Any

from bench.cluster import ClusterFailed
from bench.compare.install import install_from_conda
from bench.compare.processes import PeerProcess, spawned, unused_ports

STORE_KINDS = S3, FOLDER = "s3", "folder"
BUCKET = "quorumq"
SEAWEED_PORTS = 8
_SEAWEED_VERSION = "4.18"
_CACHE = Path(".cache/bench").absolute()
_START_TIMEOUT_S = 120
_KEY, _SECRET = "test-key", "test-secret"
# By default, the server returns its buffers to the kernel, and pays for new pages with each upload.
_GO_SETTINGS = {"GOGC": "800", "GODEBUG": "madvdontneed=0"}
# Volumes are sparse, so this capacity of 128 GB costs nothing until it is used.
_VOLUME_MB, _VOLUMES = 1_000, 128


@dataclass(frozen=True, slots=True)
class RunningStore:
    """`folder` has the store's files. Only a server has an endpoint and a process."""

    folder: Path
    endpoint: str = ""
    pid: int | None = None

    @property
    def node_settings(self) -> Mapping[str, str]:
        if not self.endpoint:
            return {"remote_store": str(self.folder)}
        return {"remote_store": f"s3://{BUCKET}", "remote_store_endpoint": self.endpoint}

    def client(self) -> Any:
        """Returns a boto3 client of the server, which does not retry."""
        import boto3
        from botocore.config import Config

        config = Config(retries={"max_attempts": 0})
        return boto3.Session().client("s3", endpoint_url=self.endpoint, config=config)


@asynccontextmanager
async def running_store(kind: str, folder: Path) -> AsyncIterator[RunningStore]:
    """Keeps the objects in `folder`, which is empty."""
    if kind == FOLDER:
        yield RunningStore(folder)
    else:
        async with seaweed(_CACHE, folder, unused_ports(SEAWEED_PORTS)) as store:
            yield store


@asynccontextmanager
async def seaweed(cache: Path, folder: Path, ports: Sequence[int]) -> AsyncIterator[RunningStore]:
    """Runs a server on loopback that has BUCKET. The first use needs micromamba.

    Meanwhile this process, and those that it starts, have only that server's credentials.
    """
    installed = await asyncio.to_thread(install_from_conda, "seaweedfs", _SEAWEED_VERSION, cache)
    command = [str(installed / "bin" / "weed"), *_arguments(folder, ports)]
    with _only_these_credentials(), spawned(command, folder / "weed.log", _GO_SETTINGS) as server:
        store = RunningStore(folder, f"http://127.0.0.1:{ports[0]}", server.process.pid)
        await _wait_for_bucket(server, store.client())
        yield store


def _arguments(folder: Path, ports: Sequence[int]) -> list[str]:
    identity = {
        "name": "test",
        "actions": ["Admin", "Read", "Write", "List"],
        "credentials": [{"accessKey": _KEY, "secretKey": _SECRET}],
    }
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    arguments = ["server", f"-dir={folder}", "-s3"]
    arguments += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    arguments += ["-s3.port.iceberg=0", f"-s3.config={folder}/s3.json"]
    arguments += [f"-master.volumeSizeLimitMB={_VOLUME_MB}", f"-volume.max={_VOLUMES}"]
    arguments += ["-volume.minFreeSpace=0"]
    arguments += ["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]
    for number, part in enumerate(("s3", "master", "volume", "filer")):
        arguments += [f"-{part}.port={ports[number]}", f"-{part}.port.grpc={ports[number + 4]}"]
    return arguments


@contextmanager
def _only_these_credentials() -> Iterator[None]:
    """Keeps boto3 from the user's account, from proxies and from the instance metadata service."""
    ours = {
        "AWS_ACCESS_KEY_ID": _KEY,
        "AWS_SECRET_ACCESS_KEY": _SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "no_proxy": "127.0.0.1",
    }
    names = [name for name in os.environ if name.startswith("AWS_") or name in ours]
    former = {name: os.environ.pop(name) for name in names}
    os.environ.update(ours)
    try:
        yield
    finally:
        for name in ours:
            os.environ.pop(name, None)
        os.environ.update(former)


async def _wait_for_bucket(server: PeerProcess, client: Any) -> None:
    deadline = monotonic() + _START_TIMEOUT_S
    while not await asyncio.to_thread(_accepts_objects, client):
        if server.process.poll() is not None or monotonic() > deadline:
            output = server.log.read_text(errors="replace")
            raise ClusterFailed(f"SeaweedFS did not start: {output[-2000:]}")
        await asyncio.sleep(0.2)


def _accepts_objects(client: Any) -> bool:
    """A large object needs a volume, which the server assigns only some time after its start."""
    from botocore.exceptions import BotoCoreError, ClientError

    try:
        if not client.list_buckets()["Buckets"]:
            client.create_bucket(Bucket=BUCKET)
        client.put_object(Bucket=BUCKET, Key="unrelated", Body=os.urandom(1 << 20))
    except BotoCoreError, ClientError:
        return False
    return True
