"""Holds one module for each protocol or operation. A new module joins the simulation by itself.

A module defines any of these functions, and uses only public interfaces of the broker:

    prepare(world, random)          configures the cluster before it starts
    produce(world, random, route)   sends for a while, and enters the answers in the ledger
    consume(world, random, queue)   receives and settles for a while, and does the same
    operate(world, random)          runs once beside the traffic, and may register final checks
    prepare_required, operate_required   do the same, but only if `world.required` has the module
    transform(world, random, pipeline)   copies a stream, as stream_transactions.py describes

Those that prepare are plain functions, and the others coroutines. Each returns at once if it does
not apply to its arguments. A module reports its resources with `world.acted_on`, unless pairs.py
lists it.
"""

import importlib
import pkgutil
from functools import cache


def names():
    return sorted(one.name for one in pkgutil.iter_modules(__path__))


@cache
def offering(name):
    """Returns the function of this name from each module that has one."""
    modules = [importlib.import_module(f"{__name__}.{one}") for one in names()]
    return [getattr(module, name) for module in modules if hasattr(module, name)]


def offering_among(modules, name):
    return [one for one in offering(name) if one.__module__.rpartition(".")[2] in modules]
