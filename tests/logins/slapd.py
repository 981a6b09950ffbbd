"""Runs Debian's OpenLDAP server on loopback, with a small directory.

    ou=people   alice (in writers), bob (in no group), `o,dd*(one)` (in `a,b`), two entries with
                the uid twin, one with the uids first and second, and the POSIX account carol
    ou=groups   writers (in staff), staff (in writers, which makes a cycle), `a,b`, and the POSIX
                groups interns (of carol; in guests), users (her primary group) and wheel

Every account has the password PASSWORD. As in Active Directory, a bind with an empty password
succeeds as an anonymous one. With `has_policy`, three failed binds lock an account for good.
"""

import asyncio
import fcntl
import os
import signal
import socket
import subprocess
from contextlib import asynccontextmanager

import sansldap

from bench.compare.install import install_once
from node.local_node import free_ports
from tests.operations.programs import CACHE
from tests.public_ca import StandInCa

SUFFIX = "dc=example,dc=org"
PEOPLE = f"ou=people,{SUFFIX}"
GROUPS = f"ou=groups,{SUFFIX}"
SERVICE_DN = f"cn=quorumq,{SUFFIX}"
PASSWORD = "directory-p&ss wörd"
SERVICE_PASSWORD = "service-secret"
ODD_NAME = "o,dd*(one)"

_FILES = CACHE / "slapd"
# Unpacking runs none of the package's scripts, which would set up a system service.
_UNPACK = """
mkdir "$0" && cd "$0"
apt-get download -qq slapd || { apt-get update -qq && apt-get download -qq slapd; }
apt-get download -qq $(dpkg-deb --field slapd_*.deb Depends |
  grep -oE 'lib(ldap|ltdl|sasl|wrap|argon)[^ ,]*')
for package in *.deb; do dpkg-deb --extract "$package" .; done
"""
_CONFIG = """
include {files}/etc/ldap/schema/core.schema
include {files}/etc/ldap/schema/cosine.schema
include {files}/etc/ldap/schema/nis.schema
modulepath {files}/usr/lib/ldap
moduleload back_mdb
moduleload ppolicy
allow bind_anon_dn
TLSCertificateFile {certificate}
TLSCertificateKeyFile {key}
database mdb
suffix "{suffix}"
directory {folder}/data
dbnosync
access to attrs=userPassword by self write by * auth
access to * by users read by * auth
{overlay}
"""
_POLICY = f"""
rootdn "cn=root,{SUFFIX}"
overlay ppolicy
ppolicy_default "cn=policy,{SUFFIX}"
"""
_PASSWORD_MODIFY = "1.3.6.1.4.1.4203.1.11.1"  # RFC 3062


def _entry(dn, **attributes):
    lines = [f"dn: {dn}"]
    for name, values in attributes.items():
        lines += [f"{name}: {one}" for one in ([values] if isinstance(values, str) else values)]
    return "\n".join(lines) + "\n\n"


def _account(rdn, uid, **more):
    classes = ["account", "simpleSecurityObject"]
    return _entry(f"{rdn},{PEOPLE}", objectClass=classes, uid=uid, userPassword=PASSWORD, **more)


def _group(rdn, name, *members):
    return _entry(f"{rdn},{GROUPS}", objectClass="groupOfNames", cn=name, member=members)


def _posix_group(name, number, *members):
    dn = f"cn={name},{GROUPS}"
    return _entry(dn, objectClass="posixGroup", cn=name, gidNumber=number, memberUid=members)


def _content(*, is_alice_writer, is_alice_disabled):
    writers = [f"cn=staff,{GROUPS}", *[f"uid=alice,{PEOPLE}"] * is_alice_writer]
    return "".join(
        [
            _entry(SUFFIX, objectClass="domain", dc="example"),
            _entry(PEOPLE, objectClass="organizationalUnit", ou="people"),
            _entry(GROUPS, objectClass="organizationalUnit", ou="groups"),
            _entry(
                SERVICE_DN,
                objectClass=["organizationalRole", "simpleSecurityObject"],
                cn="quorumq",
                userPassword=SERVICE_PASSWORD,
            ),
            _entry(
                f"cn=policy,{SUFFIX}",
                objectClass=["organizationalRole", "pwdPolicy"],
                cn="policy",
                pwdAttribute="2.5.4.35",
                pwdLockout="TRUE",
                pwdMaxFailure="3",
            ),
            _account("uid=alice", "alice", description="disabled" if is_alice_disabled else []),
            _account("uid=bob", "bob"),
            _account(r"uid=o\,dd*(one)", ODD_NAME),
            _account("host=one", "twin", host="one"),
            _account("host=two", "twin", host="two"),
            _account("host=three", ["first", "second"], host="three"),
            _entry(
                f"uid=carol,{PEOPLE}",
                objectClass=["account", "posixAccount"],
                uid="carol",
                cn="root",
                uidNumber="1000",
                gidNumber="100",
                homeDirectory="/home/carol",
                userPassword=PASSWORD,
            ),
            _posix_group("interns", "200", "carol"),
            _posix_group("users", "100"),
            _posix_group("wheel", "1000", "root"),
            _group("cn=guests", "guests", f"cn=interns,{GROUPS}"),
            _group("cn=writers", "writers", *writers),
            _group("cn=staff", "staff", f"cn=writers,{GROUPS}"),
            _group(r"cn=a\,b", "a,b", rf"uid=o\,dd*(one),{PEOPLE}"),
        ]
    )


class Slapd:
    """Listens at `url` and `ldaps_url`, with a certificate for `localhost` from `authority`."""

    def __init__(self, folder, has_policy):
        self._folder = folder
        self._process = None
        self.port, tls_port = free_ports(2)
        self.url = f"ldap://localhost:{self.port}"
        self.ldaps_url = f"ldaps://localhost:{tls_port}"
        self._listeners = f"ldap://127.0.0.1:{self.port} ldaps://127.0.0.1:{tls_port}"
        self.authority = StandInCa(folder, "directory-ca")
        certificate, key = self.authority.issue("localhost")
        self._config = folder / "slapd.conf"
        self._config.write_text(
            _CONFIG.format(
                files=_FILES,
                folder=folder,
                suffix=SUFFIX,
                certificate=certificate,
                key=key,
                overlay=_POLICY * has_policy,
            )
        )
        (folder / "data").mkdir()
        (folder / "service.password").write_text(f"{SERVICE_PASSWORD}\n")

    @property
    def settings(self):
        """Returns the settings of a node that searches this directory over LDAPS."""
        return {
            "ldap_servers": self.ldaps_url,
            "ldap_ca_file": str(self.authority.file),
            "ldap_bind_dn": SERVICE_DN,
            "ldap_bind_password_file": str(self._folder / "service.password"),
            "ldap_user_base": PEOPLE,
            "ldap_user_filter": "(!(description=disabled))",
            "ldap_group_base": GROUPS,
        }

    async def start(self, *, is_alice_writer=True, is_alice_disabled=False):
        """Starts the server, or restarts it, with a new database."""
        self.stop()
        for file in (self._folder / "data").iterdir():
            file.unlink()
        libraries = ":".join(map(str, _FILES.glob("usr/lib/*-linux-*")))
        environment = {**os.environ, "LD_LIBRARY_PATH": libraries}
        slapd = _FILES / "usr/sbin/slapd"
        content = _content(is_alice_writer=is_alice_writer, is_alice_disabled=is_alice_disabled)
        load = [slapd, "-T", "add", "-q", "-f", self._config]
        subprocess.run(load, input=content.encode(), env=environment, check=True)
        serve = [slapd, "-d", "0", "-f", self._config, "-h", self._listeners]
        self._process = subprocess.Popen(serve, env=environment)
        while not await self._is_listening():
            assert self._process.poll() is None, "slapd has ended"
            await asyncio.sleep(0.02)

    def change_password(self, dn, old, new):
        client = sansldap.LDAPClient()
        with socket.create_connection(("127.0.0.1", self.port)) as connection:

            def finish():
                connection.sendall(client.data_to_send())
                (response,) = client.receive(connection.recv(4_096))
                assert response.result.result_code.value == 0, response

            client.bind_simple(dn, old)
            finish()
            field = bytes([0x82, len(new.encode())]) + new.encode()
            client.extended_request(_PASSWORD_MODIFY, bytes([0x30, len(field)]) + field)
            finish()

    def pause(self):
        self._process.send_signal(signal.SIGSTOP)

    def resume(self):
        self._process.send_signal(signal.SIGCONT)

    def stop(self):
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    async def _is_listening(self):
        try:
            for url in (self.url, self.ldaps_url):
                _, writer = await asyncio.open_connection("127.0.0.1", url.rpartition(":")[2])
                writer.close()
        except OSError:
            return False
        return True


@asynccontextmanager
async def running_slapd(folder, *, has_policy=False):
    """Yields a started Slapd. The first use unpacks the server into .cache/programs."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "slapd.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # pytest workers share the folder.
        install_once(_FILES, ["bash", "-ec", _UNPACK, str(_FILES)])
    server = Slapd(folder, has_policy)
    try:
        await server.start()
        yield server
    finally:
        server.stop()
