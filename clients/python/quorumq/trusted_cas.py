"""Selects the CAs that a client trusts, so that gRPC and the ssl module get the same ones."""

from __future__ import annotations

import os
import re
import ssl
import time
from contextlib import suppress
from functools import cache
from importlib.resources import files
from pathlib import Path

from quorumq.secret_files import read_text

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


def system_cas() -> str:
    """Returns the certificates in OpenSSL's file and directories, which SSL_CERT_FILE and
    SSL_CERT_DIR override. Without any, as on Windows, returns those that come with gRPC."""
    paths = ssl.get_default_verify_paths()
    directories = os.environ.get(paths.openssl_capath_env) or paths.openssl_capath
    found = [*_in_file(paths.cafile), *_in_directories(directories)]
    if not found:
        return files("grpc").joinpath("_cython/_credentials/roots.pem").read_text("utf-8")
    return "\n".join(dict.fromkeys(found))


def without_expired(pem: bytes, context: ssl.SSLContext) -> bytes:
    """Drops the expired CAs from a bundle that `context` has loaded, unless it has no others.

    gRPC would not look beyond an expired CA for its renewal, which has the same name."""
    described, encoded = context.get_ca_certs(), context.get_ca_certs(binary_form=True)
    expired = {
        der
        for fields, der in zip(described, encoded, strict=True)
        if ssl.cert_time_to_seconds(str(fields["notAfter"])) < time.time()
    }
    if not expired:
        return pem
    blocks = _CERTIFICATE.findall(pem.decode())
    current = [block for block in blocks if ssl.PEM_cert_to_DER_cert(block) not in expired]
    return "\n".join(current).encode() or pem


@cache  # They hold hundreds of files.
def _in_directories(directories: str) -> list[str]:
    paths = [path for one in directories.split(os.pathsep) if one for path in Path(one).glob("*")]
    return [block for path in sorted(paths) if path.is_file() for block in _in_file(path)]


def _in_file(path: str | Path | None) -> list[str]:
    """Ignores what cannot be read as text, such as a Java key store."""
    with suppress(ValueError):
        return _CERTIFICATE.findall(read_text("the system's CAs", path)) if path else []
    return []
