"""Prints the catalog version after each entry of a stopped node's controller log, by index."""

import inspect
import json
import sys
from pathlib import Path

from cluster.controller.machine import CatalogMachine

try:
    from node.storage.checkpoints import CheckpointStore
    from node.storage.engine import RocksEngine
    from node.storage.raft_log import RaftLog
except ModuleNotFoundError:  # The packages moved in 0.3.0.
    from node.store.storage.checkpoints import CheckpointStore
    from node.store.storage.engine import RocksEngine
    from node.store.storage.raft_log import RaftLog


def new_machine():
    if not inspect.signature(CatalogMachine).parameters:  # b8c6abc
        return CatalogMachine()
    from node.store.metadata.catalog import TopicCatalog
    from node.store.metadata.catalog_codec import CATALOG_CODEC

    return CatalogMachine(TopicCatalog(), CATALOG_CODEC)


def versions(folder):
    engine = RocksEngine.open(folder / "engine", mark_path=folder / "durable.mark")
    machine, log, checkpoints = new_machine(), RaftLog(engine, 1), CheckpointStore(engine, 1)
    machine.restore(checkpoints.meta(), checkpoints.segments())
    found = {machine.applied_index: machine.catalog.version}
    for index in range(machine.applied_index + 1, log.last_index + 1):
        machine.apply([log.entry(index)], engine.new_batch())
        found[index] = machine.catalog.version
    engine.close()
    return found


if __name__ == "__main__":
    print(json.dumps([versions(Path(folder)) for folder in sys.argv[1:]]))
