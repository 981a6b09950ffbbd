"""Runs tests against a simulated cluster.

A `Simulation` describes how to start a cluster and what to pass to a scenario. It decorates tests:

    @pytest.mark.parametrize("size", [1, 100])
    @simulated(nodes=1)
    async def test_something(cluster, *, size): ...

The simulation supplies the positional parameters, and pytest the keyword-only ones. A test that has
to act before the cluster starts calls `simulated.run(scenario)` instead.
"""

import asyncio
import inspect
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from functools import wraps
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from node.api.auth.options import SecurityOptions
from tests.simulation import old_state
from tests.simulation.cluster import SimCluster
from tests.simulation.loop import run_simulation

ROOT_TOKEN = "r" * 32

# A test's parameter with one of these names is also an option of its simulation.
_PARAMETER_OPTIONS = ("seed", "nodes", "workers")


@asynccontextmanager
async def running_cluster(
    random,
    *,
    kind=SimCluster,
    host=None,
    broker=None,
    services=None,
    auth=None,
    security=None,
    machine_version=None,
    old_version=None,
    prepare=None,
    **options,
):
    """Starts and yields `kind(random, **options)`.

    `host`, `broker` and `services` hold fields of HostOptions, BrokerOptions and ServiceOptions.
    `auth` is an AuthMode, and `security` holds further fields of SecurityOptions. `machine_version`
    is that of all nodes, or a dict by node id. `prepare(cluster)` runs just before the start.
    old_state.py describes `old_version`.
    """
    cluster = kind(random, **options)
    host_options = replace(cluster.options.host, **host or {})
    cluster.options = replace(cluster.options, host=host_options, **broker or {})
    machine_version = machine_version or old_version
    if isinstance(machine_version, int):
        machine_version = dict.fromkeys(cluster.nodes, machine_version)
    for node_id, version in (machine_version or {}).items():
        cluster.nodes[node_id].machine_version_max = version
    with ExitStack() as stack:
        if old_version:
            stack.enter_context(old_state.serving(old_version))
        services = dict(services or {})
        if auth is not None:
            services["security"] = stack.enter_context(_security_options(auth, **security or {}))
        cluster.service_options = replace(cluster.service_options, **services)
        if prepare is not None:
            prepare(cluster)
        try:
            await cluster.start()
            yield cluster
        finally:
            await cluster.close()


@contextmanager
def _security_options(mode, **fields):
    with TemporaryDirectory() as folder:
        token = Path(folder, "root.token")
        token.write_text(ROOT_TOKEN)
        audit = Path(folder, "audit")
        yield SecurityOptions(mode=mode, root_token_file=token, audit_file=audit, **fields)


class Simulation:
    """`start(random, **options)` is an asynchronous context manager. It yields the argument of a
    scenario, or a tuple of several.

    Three options do not reach it: `seed`, the limit of virtual time `until_s`, and `patches`, a
    list of functions whose context managers surround the run.
    """

    def __init__(self, start=running_cluster, *, seed=1, until_s=86_400, patches=(), **options):
        self._start = start
        self._seed = seed
        self._until_s = until_s
        self._patches = patches
        self._options = options

    def __call__(self, test=None, **options):
        """Decorates a test. Without one, it returns a simulation with these further options."""
        changed = self._derive(self._start, options)
        return changed if test is None else changed._as_test(test)

    def extend(self, setup):
        """Returns a simulation that passes its arguments through `setup`, an asynchronous generator
        that yields those of the scenario.

        `setup` receives the options that it names. With `**`, it also receives all options for
        which this simulation has no value.
        """
        spec = inspect.getfullargspec(setup)

        def is_for_setup(name):
            return name in spec.kwonlyargs or (spec.varkw and name not in self._options)

        @asynccontextmanager
        async def start(random, **options):
            own = {name: options.pop(name) for name in list(options) if is_for_setup(name)}
            async with (
                self._start(random, **options) as base,
                asynccontextmanager(setup)(*_as_tuple(base), **own) as arguments,
            ):
                yield arguments

        return self._derive(start, {})

    def start(self, random, **options):
        """Returns the context manager of a further cluster within a running scenario."""
        return self._start(random, **self._options | options)

    def run(self, scenario, **options):
        """Runs the scenario on virtual time, and returns its result."""
        return self(**options)._run(scenario)

    def _derive(self, start, options):
        own = {"seed": self._seed, "until_s": self._until_s, "patches": self._patches}
        return Simulation(start, **own | self._options | options)

    def _run(self, scenario):
        async def main(random):
            async with self.start(random) as arguments:
                return await scenario(*_as_tuple(arguments))

        with ExitStack() as stack:
            if asyncio.to_thread is asyncio.threads.to_thread:  # A test may have its own stand-in.
                stack.enter_context(patch.object(asyncio, "to_thread", _without_thread))
            for new_patch in self._patches:
                stack.enter_context(new_patch())
            return run_simulation(main, self._seed, until_s=self._until_s)

    def _as_test(self, scenario):
        if not scenario.__name__.startswith("test_"):
            raise TypeError(f"pytest would never call {scenario.__name__}: pass it to `run`")
        names = inspect.getfullargspec(scenario).kwonlyargs
        kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
        signature = inspect.Signature([inspect.Parameter(name, kind) for name in names])

        @wraps(scenario)
        def test(*args, **kwargs):
            given = signature.bind(*args, **kwargs).arguments
            options = {name: given[name] for name in _PARAMETER_OPTIONS if name in given}
            self.run(lambda *arguments: scenario(*arguments, **given), **options)

        test.__signature__ = signature
        return test


def _as_tuple(arguments):
    return arguments if type(arguments) is tuple else (arguments,)


async def _without_thread(function, /, *args, **kwargs):
    """Replaces `asyncio.to_thread`, because virtual time would outrun a thread."""
    return function(*args, **kwargs)


simulated = Simulation()
