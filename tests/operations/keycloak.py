"""Installs Keycloak from Maven Central into .cache/programs, and runs it on loopback."""

import asyncio
import contextlib
import fcntl
import os
import secrets
import signal
import ssl

import aiohttp

from bench.compare.install import install_once
from node.base.tls.directory import TlsDirectory
from node.local_node import free_ports
from tests.operations.programs import CACHE

VERSION = "26.7.3"
REALM = "company"
_START_S_MAX = 240
# Optimizing the code would cost more time than a short run gains.
_JAVA_OPTIONS = "-Xmx512m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC"
# Maven notes in its working directory what it has unpacked, and would not unpack it again.
_INSTALL = f"""
mkdir "$0" && cd "$0" &&
mvn --quiet --batch-mode dependency:unpack -DoutputDirectory="$0" \
  -Dartifact=org.keycloak:keycloak-quarkus-dist:{VERSION}:zip &&
JAVA_OPTS='{_JAVA_OPTIONS}' sh "$0/keycloak-{VERSION}/bin/kc.sh" build --db=dev-mem
"""


def install():
    """Returns the script that starts the server. It needs Java 25 and Maven."""
    folder = CACHE / f"keycloak-{VERSION}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "keycloak.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # pytest workers share the folder.
        install_once(folder, ["sh", "-c", _INSTALL, str(folder)])
    return folder / f"keycloak-{VERSION}/bin/kc.sh"


class Keycloak:
    """Serves HTTPS with a private CA, and keeps its database in memory."""

    def __init__(self, folder):
        self._port = free_ports(1)[0]
        self._log_path = folder / "keycloak.log"
        self._password = secrets.token_hex()
        self._tls = TlsDirectory(folder / "keycloak-tls")
        self._tls.initialize({1: ["127.0.0.1"]})
        self.url = f"https://127.0.0.1:{self._port}"
        self.issuer = f"{self.url}/realms/{REALM}"
        self.ca_file = self._tls.ca_file

    @contextlib.asynccontextmanager
    async def running(self):
        script = await asyncio.to_thread(install)
        certificate, key = self._tls.node_files(1)
        arguments = (
            *("start", "--optimized", "--cache=local", f"--hostname={self.url}"),
            *("--http-host=127.0.0.1", f"--https-port={self._port}"),
            *(f"--https-certificate-file={certificate}", f"--https-certificate-key-file={key}"),
        )
        environment = os.environ | {
            "JAVA_OPTS": _JAVA_OPTIONS,
            "KC_BOOTSTRAP_ADMIN_USERNAME": "admin",
            "KC_BOOTSTRAP_ADMIN_PASSWORD": self._password,
        }
        with self._log_path.open("w") as log:
            process = await asyncio.create_subprocess_exec(
                "sh", script, *arguments, env=environment, stdout=log, stderr=log, process_group=0
            )
        try:
            await self._until_started(process)
            yield self
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()

    async def _until_started(self, process):
        async with asyncio.timeout(_START_S_MAX):
            while "Listening on" not in (log := self._log_path.read_text()):
                assert process.returncode is None, log
                await asyncio.sleep(0.2)

    async def administer(self, method, path, document=None):
        """Calls the Admin REST API below /admin/realms, and returns the response's text."""
        login = {"grant_type": "password", "client_id": "admin-cli"}
        login |= {"username": "admin", "password": self._password}
        connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=self.ca_file))
        async with aiohttp.ClientSession(self.url, connector=connector) as session:
            answer = await session.post("/realms/master/protocol/openid-connect/token", data=login)
            headers = {"Authorization": f"Bearer {(await answer.json())['access_token']}"}
            path = f"/admin/realms{path}"
            answer = await session.request(method, path, json=document, headers=headers)
            text = await answer.text()
            assert answer.ok, text
            return text
