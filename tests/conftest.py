"""Configures every test run."""

from __future__ import annotations

import fcntl
import gc
import os
import sys
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers

from node.cli.framework.context_file import CONTEXT_VARIABLE, FILE_VARIABLE
from node.local_node import PORT_SHARE_VARIABLE
from quorumq.security_options import VARIABLES
from quorumq.servers import SERVERS_VARIABLE
from tests import work_clock

pytest_plugins = ["tests.node_exceptions"]

# Property tests draw new examples in every run, and many more in `make test-all`.
settings.register_profile(
    "quorumq", max_examples=500 if os.environ.get("EXHAUSTIVE") else 30, deadline=None
)
settings.load_profile("quorumq")
if not os.environ.get("EXHAUSTIVE"):
    # Each worker would parse the whole broker for constants to try. No setting turns that off.
    providers.is_local_module_file = lambda _path: False


def pytest_configure() -> None:
    # With the default of 700 allocations, collecting the tests spends much of its time in the
    # garbage collector.
    gc.set_threshold(50_000, 5, 20)

    work_clock.install()

    # Container images often disable the bytecode cache. The tests start hundreds of nodes and
    # commands, each of which would then compile the whole project again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.dont_write_bytecode = False

    # A developer's own clusters and credentials must not reach the tests. Changing XDG_CONFIG_HOME
    # instead would also hide the settings of pip and git.
    for variable in (SERVERS_VARIABLE, CONTEXT_VARIABLE, *VARIABLES.values()):
        os.environ.pop(variable, None)
    os.environ[FILE_VARIABLE] = os.path.join(os.devnull, "contexts.json")  # It cannot exist.

    if worker := os.environ.get("PYTEST_XDIST_WORKER"):
        count = int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
        # The replacement of a crashed worker gets a number beyond the count.
        os.environ[PORT_SHARE_VARIABLE] = f"{int(worker.removeprefix('gw')) % count}/{count}"


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Lets one worker compile a new test module, so that the others can load its bytecode."""
    path = collector.path
    if not isinstance(collector, pytest.Module) or _has_bytecode(path):
        return (yield)
    with path.open("rb") as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        if not _has_bytecode(path):
            return (yield)
    return (yield)


def _has_bytecode(source: Path) -> bool:
    return any(source.parent.glob(f"__pycache__/{source.stem}.*"))


def pytest_pycollect_makeitem(name: str, obj: object) -> None:
    """A marker takes a lambda for its argument, and pytest would drop the test without notice."""
    if name.startswith("test_") and isinstance(obj, pytest.MarkDecorator):
        raise TypeError(f"{name} cannot be marked: its decorator must return a named function")


def pytest_collection_finish() -> None:
    """Exempts the modules and test items from garbage collection, since they live to the end."""
    gc.freeze()
    # Freeing a simulated cluster is cheapest right after its test, while it is in the CPU's cache.
    gc.set_threshold(2_000, 10, 50)


def pytest_sessionfinish() -> None:
    """Saves the data of `make coverage`, because xdist kills a worker that takes 10 s to exit."""
    coverage = sys.modules.get("coverage")
    if coverage and (measurement := coverage.Coverage.current()):
        measurement.save()
