"""Prepares what tiered and encrypted clusters need: a store, a key and a policy."""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from time import perf_counter
from typing import Any

from bench.cluster import MeasuredCluster
from bench.metrics import metrics
from bench.object_store import RunningStore, running_store
from bench.usage import cpu_s
from quorumq import Client

# A run of a few seconds must spend most of them uploading.
LOCAL_RETENTION_BYTES = 8 << 20


@dataclass(slots=True)
class Storage:
    settings: dict[str, str] = field(default_factory=dict)  # for the nodes
    store: RunningStore | None = None


@asynccontextmanager
async def prepared_storage(store_kind: str, *, is_encrypted: bool) -> AsyncIterator[Storage]:
    """Starts no store if `store_kind` is empty. The objects and the key are deleted afterwards."""
    storage = Storage()
    async with AsyncExitStack() as stack:

        def new_folder() -> Path:
            return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorumq-bench-")))

        if store_kind:
            storage.store = await stack.enter_async_context(running_store(store_kind, new_folder()))
            storage.settings |= storage.store.node_settings
        if is_encrypted:
            storage.settings["encryption_key_file"] = str(_new_key_file(new_folder()))
        yield storage


def _new_key_file(folder: Path) -> Path:
    (path := folder / "key").touch(0o600)
    path.write_text(secrets.token_hex(32))
    return path


async def tier_all_topics(client: Client) -> None:
    await client.policies.set_policy("bench", ".", local_retention_bytes=LOCAL_RETENTION_BYTES)


async def _offloaded_bytes(cluster: MeasuredCluster) -> float:
    name = "quorumq_remote_offloaded_bytes_total"
    return sum(values[name] for values in (await metrics(cluster, [name])).values())


@asynccontextmanager
async def metered_store(
    cluster: MeasuredCluster, store: RunningStore, figures: dict[str, Any]
) -> AsyncIterator[None]:
    """Adds how fast records were offloaded during the block, and the server's use of one core."""
    stored, began = await _offloaded_bytes(cluster), perf_counter()
    used_s = 0.0 if store.pid is None else cpu_s(store.pid)
    yield
    seconds = perf_counter() - began
    figures["uploaded_mb_per_s"] = round(
        (await _offloaded_bytes(cluster) - stored) / seconds / 1e6, 1
    )
    if store.pid is not None:
        percent = round(100 * (cpu_s(store.pid) - used_s) / seconds, 1)
        figures["store_cpu_percent"] = percent
        figures["others_cpu_percent"] = round(max(0.0, figures["others_cpu_percent"] - percent), 1)
