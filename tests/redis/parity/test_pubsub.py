"""Requires the same replies and messages of Pub/Sub from Redis and from three nodes.

Each line is a pipeline of the connection with that number. Each connection uses another node.
"""

from __future__ import annotations

from random import Random

import pytest

from tests.redis.parity.comparison import parsed
from tests.redis.parity.test_parity import reference, servers
from tests.redis.parity.wire import Line, Push

__all__ = ["reference", "servers"]

pytestmark = pytest.mark.timeout(400)

SCENARIOS = {
    "channels and patterns": """
        0 SUBSCRIBE a b a ''; PSUBSCRIBE a*; PSUBSCRIBE [b-c]?; PING; PING x; PING x y
        1 SUBSCRIBE a; PSUBSCRIBE a*
        2 PUBLISH a 1; PUBLISH ab 2; PUBLISH c ''; PUBLISH cü 3; PUBLISH cd ü; PUBLISH '' 4
        2 PUBSUB CHANNELS; PUBSUB CHANNELS [ax]; PUBSUB NUMSUB a b a c; PUBSUB NUMSUB; PUBSUB NUMPAT
        0 UNSUBSCRIBE a c ''; PUNSUBSCRIBE a a*; UNSUBSCRIBE; UNSUBSCRIBE; PUNSUBSCRIBE; PING
        2 SELECT 3; PUBLISH a 5; PUBSUB NUMPAT
    """,
    "shard channels are separate": """
        0 SUBSCRIBE a; PSUBSCRIBE *; SSUBSCRIBE a b; SSUBSCRIBE a
        1 SPUBLISH a 1; PUBLISH b 2; PUBSUB SHARDCHANNELS; PUBSUB SHARDCHANNELS b*
        2 PUBSUB SHARDNUMSUB a c; PUBSUB NUMSUB b
        0 SUNSUBSCRIBE b c; UNSUBSCRIBE; PUNSUBSCRIBE; XLEN s; SUNSUBSCRIBE; SUNSUBSCRIBE; XLEN s
    """,
    "other commands of a subscriber": """
        0 SUBSCRIBE a; XLEN s; ECHO x; CLIENT GETNAME; NOSUCH; XLEN; EXEC; PUBSUB NUMPAT
        0 PUBLISH a 1; PUBLISH a 2; MULTI; PUBLISH a 3; XADD s 1 a 1; PUBLISH a 4; EXEC
        0 PSUBSCRIBE *; SSUBSCRIBE a; RESET; PING; PUBLISH a 5; SPUBLISH a 6; SUBSCRIBE b
        1 PUBLISH b 7
    """,
    "transactions": """
        0 SUBSCRIBE a
        1 MULTI; PUBLISH a 1; XADD s 1 a 1; SPUBLISH a 2; PUBSUB NUMSUB a; PUBLISH a 3; EXEC
        1 MULTI; PUBLISH a 4; DISCARD; MULTI; PUBLISH a 5; PUBLISH a; EXEC
        1 MULTI; PUBLISH b 6; SUBSCRIBE b; SSUBSCRIBE b; PUNSUBSCRIBE; PING; EXEC
        2 PUBLISH b 7; MULTI; SUBSCRIBE c d; EXEC
    """,
    "malformed commands": """
        0 SUBSCRIBE; PSUBSCRIBE; SSUBSCRIBE; PUBLISH a; PUBLISH a b c; SPUBLISH a; PUBSUB
        0 PUBSUB NOSUCH; PUBSUB NUMPAT a; PUBSUB CHANNELS a b; PUBSUB SHARDCHANNELS a b
    """,
}
# The order of several patterns or unsubscriptions is arbitrary, so these have one of each at most.
_RANDOM_COMMANDS = (
    *("SUBSCRIBE {}", "SUBSCRIBE {} {}", "UNSUBSCRIBE {}", "SSUBSCRIBE {}", "SUNSUBSCRIBE {} {}"),
    *("PSUBSCRIBE [ab]", "PUNSUBSCRIBE", "PUBSUB NUMSUB {}", "PUBSUB NUMPAT", "RESET", "HELLO 3"),
    *("PUBLISH {} x", "PUBLISH {} y", "PUBLISH {} z", "SPUBLISH {} x", "PUBSUB SHARDNUMSUB {}"),
)
_MARK = b"mark"


def _output(connection, commands):
    """Returns all that arrives before the reply to a PING that follows the commands."""
    connection.send([*commands, (b"PING", _MARK)])
    output = []
    while (reply := connection.read()) not in (_MARK, [b"pong", _MARK]):
        is_names = isinstance(reply, list) and all(isinstance(one, bytes) for one in reply)
        if is_names and not (reply and reply[0].endswith((b"message", b"pong"))):
            reply.sort()  # Listings have no order.
        # The reply to HELLO describes the server.
        output.append(reply if isinstance(reply, list | Push | Line | bytes | int) else "map")
    return output


def _require(servers, lines):
    done = []
    for line in lines:
        number, _, text = line.strip().partition(" ")
        done.append(line)
        pairs = servers.connections
        for pair, commands in ((pairs[int(number)], parsed(text)), *((one, []) for one in pairs)):
            theirs, ours = (_output(connection, commands) for connection in pair)
            assert ours == theirs, "\n".join(done)
    for pair in servers.connections:  # The next test must not count these subscribers.
        for connection in pair:
            _output(connection, parsed("RESET"))


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_scenario_has_the_same_output(servers, scenario) -> None:
    _require(servers, SCENARIOS[scenario].strip().splitlines())


@pytest.mark.parametrize("seed", range(2))
def test_a_random_sequence_has_the_same_output(servers, seed) -> None:
    random = Random(seed)

    def line():
        commands = random.choices(_RANDOM_COMMANDS, k=random.randint(1, 4))
        text = "; ".join(one.format(*random.choices("abc", k=2)) for one in commands)
        return f"{random.randrange(3)} {text}"

    _require(servers, [line() for _ in range(150)])
