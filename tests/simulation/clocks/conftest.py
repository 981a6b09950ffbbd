import pytest

from cluster import cluster_time
from tests.simulation.clocks.harness import IGNORED_S


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    """Simulated minutes cost CPU time too."""
    monkeypatch.setattr(cluster_time, "IGNORE_JUMP_MS", IGNORED_S * 1000)
