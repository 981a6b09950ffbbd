"""Restarts a node on a new IP address under the same name, and prints the offsets of a record sent
before and one sent after. It mounts over /etc/hosts, so it needs a mount namespace of its own."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

from node.local_cluster import LocalCluster
from quorumq import connect


async def main() -> None:
    point_name_at("127.0.0.2")
    settings = {"listen": "127.0.0.2:9000", "advertise": "broker.test:9000"}
    async with LocalCluster(1, settings=settings) as cluster, connect("broker.test:9000") as client:
        await client.admin.create_topic("events")
        print((await client.send("events", b"before")).offset)
        await cluster.stop_node(1)
        cluster.nodes[1].settings["listen"] = "127.0.0.3:9000"
        await cluster.restart(1)
        point_name_at("127.0.0.3")
        async with asyncio.timeout(15):  # by default gRPC keeps an address for 30 s
            print((await client.send("events", b"after")).offset)


def point_name_at(address: str) -> None:
    hosts = Path(sys.argv[1]) / address
    hosts.write_text(f"{address} broker.test\n")
    subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)


if __name__ == "__main__":
    os.environ["no_grpc_proxy"] = "broker.test"  # noqa: SIM112
    asyncio.run(main())
