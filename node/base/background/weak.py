"""Lets a part call back its owner without forming a reference cycle.

A node collects its old objects very rarely (node/store/replica/collector.py). What it creates for
each of a million queues or connections must therefore be freed by reference counting.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from types import MethodType


def weakly[**P](method: Callable[P, None]) -> Callable[P, None]:
    """Returns a function that calls the bound method for as long as its object exists."""
    assert isinstance(method, MethodType)
    owner = weakref.ref(method.__self__)
    function = method.__func__

    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        if (alive := owner()) is not None:
            function(alive, *args, **kwargs)

    return call


def ignore(*_arguments: object) -> None:
    """Replaces a callback that is no longer needed."""
