"""Gives the drivers of other brokers the TLS settings of a mirror."""

from __future__ import annotations

import ssl

from node.base.tls.mirror_login import tls_context
from node.messaging.mirrors.run import MirrorRun


def ssl_context(run: MirrorRun) -> ssl.SSLContext | None:
    """Returns a new context that verifies the source and presents the mirror's certificate, or None
    if the mirror uses plaintext. Raises RequestRefused."""
    return tls_context(run.config, run.secrets)
