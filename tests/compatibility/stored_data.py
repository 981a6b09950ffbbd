"""Settings and checks for the data that programs/stored_data.py writes."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import CURRENT

SETTINGS = {"retention_interval_ms": 200, "disk_ballast_bytes": 0}
FREQUENT_CHECKPOINTS = {"checkpoint_entries_max": 10, "tail_bytes_max": "4KiB"}


def checksums(folder: Path) -> dict[Path, str]:
    files = (path for path in folder.rglob("*") if path.is_file() and path.name != "lock")
    return {path: hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


async def check_data_survived(cluster: LocalCluster, before: dict[str, Any]) -> None:
    """Checks that the current nodes hold what the old ones did, and that producers continue."""
    assert "0/0" not in before["default/trimmed"]["records"]
    assert await CURRENT.program("stored_data", cluster.servers, "dump") == before
    count = len(before["default/orders"]["records"])
    assert count > 60
    async with await connect(cluster.servers) as client:
        async with client.producer("orders", name="importer") as producer:
            assert sum(at.last_sequence + 1 for at in producer.opened.values()) == count - 1
            repeated = await producer.send_and_wait(None, partition=0, dedup_id="payment")
            assert repeated.duplicate
            assert not (await producer.send_and_wait(b"new")).duplicate
        assert len([r async for r in client.reader("orders", follow=False)]) == count + 1
