"""Checks that `quorumq import rabbitmq --users` carries passwords through upgrades and backups."""

import hashlib
from base64 import b64encode

import pytest

from node.api.auth import imported_hashes
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.logins import hashed_fixture  # noqa: F401
from tests.simulation.backup.harness import BackupScene
from tests.simulation.cli.test_import_rabbitmq import imported
from tests.simulation.cluster import SimCluster
from tests.simulation.loop import run_simulation


def user(name, password, algorithm="sha256", **fields):
    data = b"salt" + hashlib.new(algorithm, b"salt" + password.encode()).digest()
    module = f"rabbit_password_hashing_{algorithm}"
    known = {"name": name, "password_hash": b64encode(data).decode(), "hashing_algorithm": module}
    return known | fields


WITH_PASSWORD = [
    user("sha256", "pässword"),
    user("sha512", "pässword", "sha512"),
    user("md5", "pässword", "md5"),
    user("unnamed", "pässword", "md5", hashing_algorithm=None),
    {"name": "plain", "password": "pässword"},
]
WITHOUT = [user("guest", "guest"), user("blank", ""), user("unknown", "pässword", "sha1")]
DEFINITIONS = {
    "users": WITH_PASSWORD + WITHOUT,
    "permissions": [{"user": one["name"]} for one in WITH_PASSWORD + WITHOUT],
}


async def with_imported_hash(client):
    return {one.name for one in await client.security.list_users() if one.has_imported_hash}


@pytest.mark.usefixtures("hashed")
def test_hashes_are_imported_and_restored(capsys):
    async def main(random):
        cluster = SimCluster(random, nodes=3)
        await cluster.start()
        async with await ClusterBackend(cluster).connect() as client:
            assert await imported(client, capsys, DEFINITIONS) == ({"created": 8}, {})
            catalog = cluster.brokers()[0].catalog
            assert await imported(client, capsys, DEFINITIONS) == ({"unchanged": 8}, {})
            names = {one["name"] for one in WITH_PASSWORD}
            for name in names:
                assert imported_hashes.matches("pässword", catalog.users[name].imported_hash)
                assert not imported_hashes.matches("password", catalog.users[name].imported_hash)
            scene = BackupScene(cluster, client)
            await scene.create()
            async with scene.restored() as restored:
                assert await with_imported_hash(restored) == names
        await cluster.close()

    run_simulation(main, seed=1, until_s=600)
