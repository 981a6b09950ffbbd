from tests.simulation.shared.conftest import small_limits  # noqa: F401
