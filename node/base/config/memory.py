"""Derives the memory budgets of a node from `memory_limit`.

A budget is a setting such as a cache size, declared with `_budget` in settings.py. Unless the
operator sets it, its default shrinks in proportion to a worker's memory, down to its `sized_min`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from node.base.cgroups import cgroup_memory_limit
from node.base.config.settings import AUTO_WORKERS, SETTINGS, WORKERS_MAX, ConfigError, default_of
from node.base.cpus import usable_cpus

WORKER_BYTES_MIN = 128 << 20
_AUTO_WORKER_BYTES_MIN = 256 << 20  # An empty worker uses about half of it.
# A worker with at least this much memory has the declared defaults.
FULL_BUDGETS_BYTES = 2 << 30
_SUPERVISOR_BYTES = 128 << 20
_SMALL_WORKER_BYTES = 1 << 30  # Below this, the fixed budgets of connections shrink too.
_MACHINE_PERCENT = 80  # The rest is for the kernel, its page cache and other programs.


def machine_memory_bytes() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def _default_limit() -> int:
    """Returns the cgroup's limit if the machine has that much memory, or else most of its own."""
    machine_bytes = machine_memory_bytes()
    cgroup_bytes = cgroup_memory_limit()
    if 0 < cgroup_bytes <= machine_bytes:
        return cgroup_bytes
    return machine_bytes * _MACHINE_PERCENT // 100


def memory_scale(worker_limit: int) -> float:
    """Returns the factor for the budgets of connections. It is below 1 on a small worker."""
    return min(worker_limit / _SMALL_WORKER_BYTES, 1.0) if worker_limit else 1.0


def worker_memory_limit(limit: int, workers: int) -> int:
    """Returns each worker's part of the node's limit."""
    if workers == 1:
        return limit
    return (limit - min(_SUPERVISOR_BYTES, limit // 8)) // workers


def _automatic_workers(limit: int) -> int:
    """Returns one worker for each CPU, or as many as fit into the node's limit."""
    workers = min(usable_cpus(), WORKERS_MAX)
    while limit and workers > 1 and worker_memory_limit(limit, workers) < _AUTO_WORKER_BYTES_MIN:
        workers -= 1
    return workers


def sized_settings(given: Mapping[str, Any]) -> dict[str, Any]:
    """Adds `memory_limit` and the budgets to the given settings. Raises ConfigError."""
    workers = given.get("workers", default_of("workers"))
    limit = given["memory_limit"] if "memory_limit" in given else _default_limit()
    if workers == AUTO_WORKERS:
        workers = _automatic_workers(limit)
        given = {**given, "workers": workers}
    if given.get("memory_limit") and worker_memory_limit(limit, workers) < WORKER_BYTES_MIN:
        problem = f"{limit} bytes leave less than {WORKER_BYTES_MIN >> 20} MiB for each worker"
        raise ConfigError("memory_limit", problem)
    if not limit:
        return dict(given)
    share = min(worker_memory_limit(limit, workers), FULL_BUDGETS_BYTES)
    sized = {
        setting.name: max(
            default_of(setting.name) * share // FULL_BUDGETS_BYTES, setting.metadata["sized_min"]
        )
        for setting in SETTINGS
        if "sized_min" in setting.metadata
    }
    # Scaling must not take the node's limit below a configured limit per stream, which
    # checks.py would reject.
    stream_bytes = given.get("connection_inflight_bytes_max", 0)
    if sized["inflight_bytes_max"] < stream_bytes <= default_of("inflight_bytes_max"):
        sized["inflight_bytes_max"] = stream_bytes
    return {"memory_limit": limit, **sized, **given}
