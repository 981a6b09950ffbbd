"""What the shapes of a partition cut (jepsen/nemeses/partition.py)."""

from __future__ import annotations

import pytest

from jepsen.nemeses.partition import BRIDGE, HALVES, LEADER, ONE_NODE, ONE_WAY, RING, links_of

NODES = [4, 2, 5, 1, 3]


def heard(shape: str) -> str:
    """Whom each node still hears, itself included, in the order of NODES."""
    cut = links_of(shape, NODES)
    return " ".join("".join(str(a) for a in NODES if (a, b) not in cut) for b in NODES)


@pytest.mark.parametrize(
    ("shape", "expected"),
    [
        (ONE_NODE, "4 2513 2513 2513 2513"),
        (LEADER, "4 2513 2513 2513 2513"),
        (HALVES, "42 42 513 513 513"),
        (ONE_WAY, "42513 42513 513 513 513"),  # 4 and 2 hear all, and are not heard
        (BRIDGE, "425 425 42513 513 513"),  # 5 is the bridge
        (RING, "423 425 251 513 413"),  # each a majority, and each another one
    ],
)
def test_the_shapes_of_a_partition(shape: str, expected: str) -> None:
    assert heard(shape) == expected
