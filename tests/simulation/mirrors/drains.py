"""Sets up a drain between two simulated clusters."""

import pytest

from tests.simulation.mirrors.harness import NAME, two_sites
from tests.simulation.mirrors.queues import send
from tests.simulation.mirrors.sockets import SocketLink
from tests.simulation.whole.environment import WholeCluster


@two_sites(nodes=1, kind=WholeCluster).extend
async def with_backlog(source, site):
    """The source plays ActiveMQ, and has three messages in the queue `jobs`."""
    with pytest.MonkeyPatch.context() as patch:
        source.sockets = SocketLink(source.cluster.nodes[1], patch)
        await source.client.routing.declare_queue("jobs")
        await send(source, "jobs", range(3))
        yield source, site


def start_drain(site, **settings):
    return site.client.mirrors.create_mirror(
        NAME, "openwire://source:61616", drain=True, options={"queues": "jobs"}, **settings
    )
