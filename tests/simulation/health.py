"""Reads what `quorumq cluster health` would print."""

from node.api.admin.problems.model import WARNING
from node.cli.nodes import findings


async def resource_warnings(client):
    """Returns the warnings about mirrors, topics and subscriptions."""
    return findings.lines(await findings.of_resources(client), WARNING)
