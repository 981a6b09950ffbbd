"""Moves the further seeds of each simulated scenario to a later tier.

The first seed runs in the tier of its test. The other seeds of a `range` are more of the same, and
run only in `make test-all`. Those of a list were picked by hand, and run in CI. A test that needs
another division uses `tests.tiers.tiered`.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path

import pytest

from node.store.metadata.operation_runner import OperationRunner

# The virtual loop detects deadlocks and livelocks itself. The wall-clock limit only has to stop an
# endless computation, so it can leave room for a busy machine.
_TIMEOUT_S = 900
_FOLDER = Path(__file__).parent


@pytest.hookimpl(tryfirst=True)  # The markers must be in place before `-m` selects by them.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if not item.path.is_relative_to(_FOLDER):
            continue
        item.add_marker(pytest.mark.timeout(_TIMEOUT_S))
        if (tier := _tier_of_later_seed(item)) is not None:
            item.add_marker(tier)


@pytest.fixture(autouse=True)
def _unchanged_requests(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fails a test in which a request changes while a partition's leader serves it, since the
    caller on the leader's node shares it."""
    run, changed = OperationRunner._run_with_repair, set()

    async def checked(runner, local, operation, request):
        before = deepcopy(request)
        response = await run(runner, local, operation, request)
        if request != before:
            changed.add(operation.method.path)
        return response

    monkeypatch.setattr(OperationRunner, "_run_with_repair", checked)
    yield
    assert not changed, "these operations need `edits_request`"


def _tier_of_later_seed(item: pytest.Item) -> pytest.MarkDecorator | None:
    if not isinstance(item, pytest.Function):
        return None
    for mark in item.iter_markers("parametrize"):
        name, values = mark.args[:2]
        if name in ("seed", "seeds") and item.callspec.params[name] in values[1:]:
            return pytest.mark.exhaustive if isinstance(values, range) else pytest.mark.longer
    return None
