"""Services never see a machine version below `SERVED_VERSION_MIN`, so they must not test for one.

When that constant rises, the test lists the gates that have become unreachable.
"""

import ast

import pytest

from cluster import features
from tests.tidy.layers import PURE
from tests.tidy.source import product_sources, snippet, within

# These handle what earlier releases have stored, in addition to the state machines.
MAY_TEST_OLD_VERSIONS = (
    *(module for modules in PURE for module in modules),
    "node.cli.backup",
    "node.messaging.mirrors.promotion",  # It continues a promotion as its stored report began it.
    "node.store.migration",
    "node.store.replica.codec",
    "node.store.replica.instance_images",
    "node.store.replica.shared_store",
    "node.store.salvage",
)
_BOUNDS = ("MACHINE_VERSION_MIN", "MACHINE_VERSION", "SERVED_VERSION_MIN")


def old_version_lines(source):
    """Yields the lines that name an old feature, or compare a machine version with a number."""
    pattern = r"features\.[A-Z]|features as|cluster\.features|machine_version"
    for item in source.nodes_if_it_mentions(pattern):
        match item:
            case ast.alias(name="features", asname=str()):  # Another name would hide the gates.
                yield item.lineno
            case ast.Attribute(value=ast.Name(id="features"), attr=name) if _is_old(name):
                yield item.lineno
            case ast.ImportFrom(module="cluster.features", names=aliases):
                yield from (item.lineno for alias in aliases if _is_old(alias.name))
            case ast.Compare(left=left, comparators=others):
                operands = [ast.unparse(operand) for operand in (left, *others)]
                has_version = any(one.endswith("machine_version") for one in operands)
                if has_version and any(one.isdigit() for one in operands):
                    yield item.lineno


def _is_old(name):
    version = getattr(features, name, None)
    is_feature = isinstance(version, int) and name not in _BOUNDS
    return is_feature and version <= features.SERVED_VERSION_MIN


def test_no_service_tests_for_a_version_that_every_cluster_has():
    found = [
        f"{source.path}:{line}"
        for source in product_sources()
        if within(source.module, ("cluster", "node"))
        and not within(source.module, MAY_TEST_OLD_VERSIONS)
        for line in old_version_lines(source)
    ]
    assert found == []


@pytest.mark.parametrize(
    ("text", "is_reported"),
    [
        ("ensure_cluster_version(features.QUEUES)", True),
        ("from cluster.features import QUEUES", True),
        ("from cluster import features as versions", True),
        ("machine.machine_version >= 7", True),
        ("machine.machine_version >= features.MACHINE_VERSION", False),
        ("machine.machine_version < features.SERVED_VERSION_MIN", False),
    ],
)
def test_the_check_recognizes_a_gate(text, is_reported):
    assert bool(list(old_version_lines(snippet(text)))) == is_reported
