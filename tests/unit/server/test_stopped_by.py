"""The exit code of a node that had to stop is what a supervisor goes by."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.api import NotAMember, UnknownMachineVersion
from cluster.interfaces import StorageError
from node.base import startup
from node.base.config import NodeConfig
from node.local_node import free_ports
from node.partition.commands import NewerMachineVersion
from node.server.node import Node, stopped_by
from node.store.storage.folder import DataFolder


@pytest.mark.parametrize(
    ("error", "exit_code"),
    [
        (StorageError("fsync failed"), startup.StorageFailed.exit_code),
        (OSError(5, "Input/output error"), startup.StorageFailed.exit_code),
        (NotAMember("node 3 was removed"), startup.WrongDataFolder.exit_code),
        (UnknownMachineVersion("it is at 3"), startup.WrongVersion.exit_code),
        (NewerMachineVersion("it is at 3"), startup.WrongVersion.exit_code),
        (AssertionError("a bug"), startup.EXIT_FAILED),
        (KeyError("another"), startup.EXIT_FAILED),
    ],
)
def test_only_a_failed_disk_keeps_a_node_from_being_started_again(
    error: BaseException, exit_code: int, tmp_path: Path
) -> None:
    config = NodeConfig(node_id=1, data_dir=tmp_path)
    assert stopped_by(error, config).exit_code == exit_code
    unit = (Path(__file__).parents[3] / "deploy/quorumq.service").read_text()
    prevented = unit.partition("RestartPreventExitStatus=")[2].splitlines()[0].split()
    assert (str(exit_code) in prevented) == (exit_code != startup.EXIT_FAILED)


async def test_a_disk_that_fails_while_the_node_starts_stops_it_for_that_reason(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A new node writes down which cluster it is in."""

    def no_room(folder: DataFolder, cluster_id: str) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(DataFolder, "bind_cluster", no_room)
    clients, peers = (f"127.0.0.1:{port}" for port in free_ports(2))
    config = NodeConfig(node_id=1, data_dir=tmp_path, listen=clients, peer_listen=peers)
    node = Node(config)
    try:
        await node.start()
        error = await node.failure
    finally:
        await node.stop()
    assert stopped_by(error, config).exit_code == startup.StorageFailed.exit_code
