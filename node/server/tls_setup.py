"""Loads the TLS files when a node starts."""

from __future__ import annotations

from node.base import startup
from node.base.config import NodeConfig
from node.base.tls.certificates import TlsFileError
from node.base.tls.terminator import TlsTerminator


def load_tls(config: NodeConfig) -> TlsTerminator | None:
    """Returns None if TLS is not configured. Raises BadTlsFiles."""
    if config.tls_cert_file is None:
        return None
    try:
        return TlsTerminator(config)
    except TlsFileError as error:
        raise startup.BadTlsFiles(f"cannot set up TLS: {error}") from None
