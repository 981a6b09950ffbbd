"""Runs the first seed of each simulated scenario in `make test` and the rest in `make stress`."""

from __future__ import annotations

from pathlib import Path

import pytest

# The virtual loop detects deadlocks and livelocks itself. The wall-clock limit only has to stop an
# endless computation, so it can leave room for a busy machine.
_TIMEOUT_S = 900


@pytest.hookimpl(tryfirst=True)  # The markers must be in place before `-m` selects by them.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if not item.path.is_relative_to(Path(__file__).parent):
            continue
        item.add_marker(pytest.mark.timeout(_TIMEOUT_S))
        if _has_later_seed(item):
            item.add_marker(pytest.mark.longer)


def _has_later_seed(item: pytest.Item) -> bool:
    if not isinstance(item, pytest.Function):
        return False
    for mark in item.iter_markers("parametrize"):
        name, values = mark.args[:2]
        if name in ("seed", "seeds"):
            return item.callspec.params[name] in list(values)[1:]
    return False
