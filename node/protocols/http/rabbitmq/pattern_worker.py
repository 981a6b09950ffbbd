"""Matches regular expressions in a process of its own. It runs as a script without site packages.

It reads `[patterns, flags, names, cpu_seconds]` as JSON. For each pattern, it writes the positions
of the matching names, or the reason why the pattern is invalid.
"""

import json
import re
import resource
import sys
import warnings

_MEMORY_BYTES_MAX = 512 << 20


def _positions(pattern: str, flags: int, names: list[str]) -> list[int] | str:
    try:
        search = re.compile(pattern, flags).search
    except (re.error, Warning, ValueError, OverflowError, RecursionError) as error:
        return str(error)
    return [position for position, name in enumerate(names) if search(name)]


def _limit(kind: int, most: int) -> None:
    present = resource.getrlimit(kind)[1]
    most = most if present == resource.RLIM_INFINITY else min(most, present)
    resource.setrlimit(kind, (most, most))


if __name__ == "__main__":
    patterns, flags, names, cpu_seconds = json.load(sys.stdin)
    _limit(resource.RLIMIT_CPU, cpu_seconds)  # At the hard limit, the kernel kills the process.
    if sys.platform == "linux":  # macOS refuses this limit.
        _limit(resource.RLIMIT_AS, _MEMORY_BYTES_MAX)
    warnings.simplefilter("error")  # Python only warns about [[:alpha:]].
    json.dump([_positions(pattern, flags, names) for pattern in patterns], sys.stdout)
