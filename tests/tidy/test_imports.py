"""Checks that imports follow tests/tidy/layers.py and form no cycles, that exported names exist,
and that tests take their helpers from helper modules."""

import importlib
import sys
from collections.abc import Sequence
from graphlib import CycleError, TopologicalSorter

from tests.tidy import layers
from tests.tidy.source import Source, all_sources, product_sources, snippet, within

# Lower this number when you move helpers out of a test file. Never raise it.
IMPORTS_OF_TEST_FILES_MAX = 162


def wrong_imports(source: Source) -> list[str]:
    allowed = layers.allowed_imports(source.module)
    if allowed is None:
        return [f"{source.path}: belongs to no package of tests/tidy/layers.py"]
    is_pure, wrong = layers.is_pure(source.module), []
    for line, name in source.imports:
        where = f"{source.path}:{line}: may not import {name}"
        if name.split(".")[0] in sys.stdlib_module_names:
            if is_pure and within(name, layers.IMPURE):
                wrong.append(f"{where}, because it must be deterministic")
        elif not within(name, allowed):
            wrong.append(where)
    return wrong


def knows_peer_protobuf_and_raft(source: Source) -> bool:
    parts = [name.split(".") for _, name in source.imports]
    peer = any("peer_pb2" in name for name in parts)
    raft = any(name[:2] == ["cluster", "raft"] for name in parts)
    return peer and raft


def import_circle(sources: Sequence[Source]) -> list[str]:
    """Modules that import each other in a circle, be it for their types alone; none = empty."""
    modules = {source.module for source in sources}

    def module_of(name: str) -> str:
        """`from a import b`: a.b is a module, or a name in the module a."""
        return name if name in modules else name.rpartition(".")[0]

    graph = {s.module: modules & {module_of(name) for _, name in s.imports} for s in sources}
    return circle_in(graph)


def circle_in(graph) -> list[str]:
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        circle: list[str] = error.args[1]
        return circle
    return []


def imported_test_files(source: Source) -> set[str]:
    """Returns the names of the test modules from which `source` imports."""
    found = set()
    for _, name in source.imports:
        parts = name.split(".")
        for depth, part in enumerate(parts, 1):
            if parts[0] == "tests" and part.startswith("test_"):
                found.add(".".join(parts[:depth]))
                break
    return found


def test_no_modules_import_each_other_in_a_circle() -> None:
    assert import_circle(product_sources()) == []


def test_the_circle_rule_can_fail() -> None:
    one = snippet("def later():\n    from cluster.other import name", "cluster.one")
    other = snippet("from cluster import one", "cluster.other")
    assert import_circle([one]) == []
    assert set(import_circle([one, other])) == {"cluster.one", "cluster.other"}


def test_every_import_follows_the_table() -> None:
    assert [wrong for source in product_sources() for wrong in wrong_imports(source)] == []


def test_only_wire_knows_both_raft_messages_and_their_protobuf() -> None:
    knowing = [s.path for s in product_sources() if knows_peer_protobuf_and_raft(s)]
    assert [path for path in knowing if path != "cluster/wire.py"] == []


def test_node_has_no_other_top_level_package() -> None:
    modules = [s.module.split(".") for s in product_sources() if s.module.startswith("node.")]
    assert {".".join(parts[:2]) for parts in modules} == {*layers.LAYERS, *layers.PUBLIC}


def test_the_folders_of_a_package_do_not_import_each_other_in_a_circle() -> None:
    def folder(name):
        return ".".join(name.split(".")[:3])

    graph = {}
    for source in product_sources():
        if within(source.module, layers.LAYERS[5:10]):
            own = folder(source.module)
            graph.setdefault(own, set()).update({folder(n) for _, n in source.imports} - {own})
    assert circle_in(graph) == []


def test_every_module_that_the_rules_name_exists() -> None:
    there = [source.module for source in product_sources()]
    named = {*layers.LIBRARIES, *layers.RESTRICTED}.union(
        *layers.PURE, *layers.EXCEPTIONS, *map(layers.allowed_imports, there)
    )
    named = {n for n in named if within(n, ("cluster", "node", "quorumq", "bench", "jepsen"))}
    missing = {name for name in named if not any(within(module, (name,)) for module in there)}
    assert missing == {"node.v1", "quorumq.v1"}, "which are generated"


def test_the_import_rule_can_fail() -> None:
    forbidden = {
        "cluster.group": [
            "import node.base.config",
            "from quorumq import connect",
            "import structlog",
        ],
        "cluster.raft.core": [
            "import asyncio",
            "from time import monotonic",
            "import os.path",
            "import grpc",
            "from google.protobuf import message",
            "from cluster import interfaces",
            "from .. import transport",
            "from ..v1 import peer_pb2",
            "def f():\n    import random",
        ],
        "cluster.controller.catalog": [
            "import logging",
            "from cluster.controller import reconciler",
        ],
        "node.partition.machine": [
            "import datetime",
            "import rocksdict",
            "import node.store.replica.codec",
        ],
        "node.store.storage.raft_log": ["import rocksdict", "from node.log.produce import service"],
        "node.store.replica.store": [
            "from node.base.rpc import errors",
            "from cluster import host",
        ],
        "node.server.node": ["import rocksdict", "import bench.load"],
        "quorumq.producer": ["import node", "from cluster import tasks"],
        "bench.produce": ["from node import server", "import cluster.raft"],
        "node.log.produce.service": [
            "import node.api.admin.cluster",
            "import node.api",
            "import grpc",
        ],
        "node.base.rpc.errors": ["import node.log.produce.service", "import node.server.services"],
        "node.protocols.grpc.adapter": ["import node.delivery.service"],
        "elsewhere": [""],
        "node.new_package": [""],
    }
    for module, texts in forbidden.items():
        for text in texts:
            assert len(wrong_imports(snippet(text, module))) == 1, (module, text)


def test_the_import_rule_lets_good_imports_pass() -> None:
    allowed = {
        "cluster.raft.core": "from dataclasses import dataclass\nfrom .log import RaftLog",
        "cluster.controller.reconciler": "import asyncio\nfrom cluster.controller import catalog",
        "node.store.storage.engine": "import rocksdict\nimport threading",
        "node.log.read.local": "from quorumq import connect\nimport node.store.replica.store",
        "quorumq.producer": "import asyncio\nimport grpc.aio\nfrom quorumq.v1 import records_pb2",
        "bench.produce": "import subprocess\nfrom quorumq import connect",
    }
    for module, text in allowed.items():
        assert wrong_imports(snippet(text, module)) == []


def test_the_wire_rule_can_fail() -> None:
    both = "from cluster.raft import messages\nfrom cluster.v1 import peer_pb2"
    assert knows_peer_protobuf_and_raft(snippet(both, "cluster.transport"))
    assert not knows_peer_protobuf_and_raft(snippet("from cluster.v1 import peer_pb2"))


def test_imports_of_test_files_do_not_grow() -> None:
    count = sum(len(imported_test_files(source)) for source in all_sources())
    assert count <= IMPORTS_OF_TEST_FILES_MAX, (
        "A new import names a test_*.py file. Move what it needs into a helper module."
    )


def test_each_form_of_importing_a_test_file_counts() -> None:
    for text in (
        "from tests.unit.test_other import one, two",
        "from tests.unit import test_other",
        "import tests.unit.test_other",
        "def later():\n    from .test_other import test_it",
    ):
        assert imported_test_files(snippet(text, "tests.unit.test_it")) == {"tests.unit.test_other"}
    assert imported_test_files(snippet("from tests.unit.harness import one")) == set()


def test_packages_export_only_names_that_exist() -> None:
    """Ruff checks `__all__` in every file but `__init__.py`."""
    for source in product_sources():
        if source.path.endswith("__init__.py") and "__all__" in source.text:
            package = importlib.import_module(source.module)
            missing = [name for name in package.__all__ if not hasattr(package, name)]
            assert missing == [], source.path
