"""Runs Debian's Samba as the domain controller of an Active Directory.

Samba has fixed ports and paths, so this works only in the namespaces of `pytest_in_namespaces`.
The domain locks an account after FAILURES_MAX failed logins.
"""

import asyncio
import os
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest

from bench.compare.install import install_once
from tests.operations.programs import CACHE
from tests.tidy.source import ROOT

FAILURES_MAX = 3
PASSWORD = "First-pass-1"
USERS = "CN=Users,DC=example,DC=test"

_HOST = "dc.example.test"
_FILES = CACHE / "samba"
# Unpacking runs none of the packages' scripts, which would set up a system service.
_UNPACK = """
mkdir "$0" && cd "$0"
apt-get update -qq
apt-get download -qq $(apt-get install --simulate --reinstall --no-install-recommends \
  samba-ad-dc samba-ad-provision | awk '/^Inst/ { print $2 }')
for package in *.deb; do dpkg-deb --extract "$package" .; done
"""
_ISOLATE = f"""
ip link set lo up
mount -t overlay overlay -o "lowerdir=$0/usr:/usr" /usr
for folder in /run /var/cache /var/lib /var/log; do mount -t tmpfs tmpfs $folder; done
mkdir -p /run/samba /var/lib/samba/private
echo '127.0.0.1 localhost {_HOST}' > /run/hosts
mount --bind /run/hosts /etc/hosts
exec "$@"
"""
_DOMAIN = (
    "--realm=EXAMPLE.TEST",
    "--domain=EXAMPLE",
    "--host-name=dc",
    "--host-ip=127.0.0.1",
    "--dns-backend=NONE",
    "--option=server services=ldap",
    "--option=vfs objects=acl_xattr xattr_tdb",
)


def pytest_in_namespaces(path):
    if os.geteuid():
        pytest.skip("Samba needs root")
    install_once(_FILES, ["bash", "-ec", _UNPACK, str(_FILES)])
    isolated = ["unshare", "--net", "--mount", "bash", "-ec", _ISOLATE, _FILES]
    command = [*isolated, sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", path]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


class Samba:
    def __init__(self, folder):
        self.config = folder / "etc/smb.conf"
        self.settings = {
            "ldap_servers": f"ldaps://{_HOST}",
            "ldap_ca_file": str(folder / "private/tls/ca.pem"),
            "ldap_bind_dn": f"CN=quorumq,{USERS}",
            "ldap_bind_password_file": str(folder / "service.password"),
            "ldap_user_base": "DC=example,DC=test",
            "ldap_user_attribute": "sAMAccountName",
            "ldap_group_base": "DC=example,DC=test",
        }

    async def tool(self, *arguments):
        return await _samba_tool(*arguments, f"--configfile={self.config}")

    async def failures_of(self, name):
        shown = await self.tool("user", "show", name, "--attributes=badPwdCount")
        return int(shown.rpartition(":")[2])


async def _samba_tool(*arguments):
    command = ["samba-tool", *arguments]
    ran = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


async def _is_listening():
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", 636)
    except OSError:
        return False
    writer.close()
    return True


@asynccontextmanager
async def running_samba(folder):
    """Yields a Samba with the service account and the empty group `writers`."""
    await _samba_tool("domain", "provision", f"--targetdir={folder}", *_DOMAIN)
    samba = Samba(folder)
    (folder / "service.password").write_text(PASSWORD)
    threshold = f"--account-lockout-threshold={FAILURES_MAX}"
    await samba.tool("domain", "passwordsettings", "set", threshold)
    await samba.tool("user", "create", "quorumq", PASSWORD)
    await samba.tool("group", "add", "writers")
    serve = ["--interactive", "--model=single", f"--configfile={samba.config}"]
    process = await asyncio.create_subprocess_exec("samba", *serve, stdin=subprocess.PIPE)
    try:
        while not await _is_listening():
            assert process.returncode is None, "Samba has ended"
            await asyncio.sleep(0.1)
        yield samba
    finally:
        process.kill()
        await process.wait()
