"""Divides the cases of a parametrized test between `make test`, CI and `make test-all`."""

import pytest


def tiered(values, *, quick=1, longer=0):
    """Returns the values as parameters of a test.

    The first `quick` values run in `make test`, the next `longer` ones in CI, and the rest only in
    `make test-all`. A tuple holds the arguments of a test that takes several.
    """
    values = list(values)
    return [
        *values[:quick],
        *(_marked(v, pytest.mark.longer) for v in values[quick : quick + longer]),
        *(_marked(v, pytest.mark.exhaustive) for v in values[quick + longer :]),
    ]


def _marked(value, mark):
    arguments = value if isinstance(value, tuple) else (value,)
    return pytest.param(*arguments, marks=mark)
