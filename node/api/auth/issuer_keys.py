"""Downloads the JSON Web Key Set of an OIDC issuer. Everything here blocks."""

from __future__ import annotations

import http.client
import json
import ssl
import time
import urllib.error
import urllib.request
from base64 import b64encode
from typing import Any
from urllib.parse import unquote, urlsplit

from node.api.auth.options import OidcOptions
from node.base.config.checks import is_protected_url
from quorumq import __version__

DOWNLOAD_ERRORS = (OSError, ValueError, http.client.HTTPException, RecursionError)
_ATTEMPTS = 3
_PAUSE_S = 0.1
_TIMEOUT_S = 3.0  # This applies to each read, and to all attempts until the last one begins.
_DOCUMENT_BYTES_MAX = 1 << 20


def download_keys(options: OidcOptions) -> dict[str, dict[str, Any]]:
    """Returns the signing keys by id. Raises one of DOWNLOAD_ERRORS."""
    match _document(options.jwks_url or _discover(options), options):
        case {"keys": list(listed)}:
            keys = (without_nulls(key) for key in listed if isinstance(key, dict))
            return {str(key.get("kid", "")): key for key in keys if key.get("use", "sig") == "sig"}
    raise ValueError("the document is not a JSON Web Key Set")


def without_nulls(members: dict[str, Any]) -> dict[str, Any]:
    """Some issuers write `null` for a member that they do not set."""
    return {name: value for name, value in members.items() if value is not None}


def _discover(options: OidcOptions) -> str:
    match _document(f"{options.issuer.rstrip('/')}/.well-known/openid-configuration", options):
        case {"issuer": str(issuer)} if issuer != options.issuer:
            raise ValueError(f"the discovery document names the issuer {issuer[:200]!r}")
        case {"issuer": str(), "jwks_uri": str(url)}:
            is_downgrade = options.issuer.startswith("https:") and not url.startswith("https:")
            if is_protected_url(url) and not is_downgrade:
                return url
    raise ValueError("the discovery document lacks the issuer or an https:// jwks_uri")


def _document(url: str, options: OidcOptions) -> object:
    give_up_at, attempts = time.monotonic() + _TIMEOUT_S, 0
    while True:
        try:
            return json.loads(_get(url, options))
        except DOWNLOAD_ERRORS as error:
            attempts += 1
            if attempts == _ATTEMPTS or time.monotonic() > give_up_at or not _is_transient(error):
                raise
        time.sleep(_PAUSE_S)


def _is_transient(error: BaseException | str) -> bool:
    if isinstance(error, urllib.error.HTTPError):
        return error.code >= 500
    if isinstance(error, urllib.error.URLError):
        return _is_transient(error.reason)
    # A body without a length shows only by its syntax that it was cut off.
    cut_off = (http.client.IncompleteRead, ssl.SSLEOFError, json.JSONDecodeError)
    return isinstance(error, (ConnectionError, *cut_off))


def _get(url: str, options: OidcOptions) -> bytes:
    parts = urlsplit(url)
    user_info, _, address = parts.netloc.rpartition("@")
    request = urllib.request.Request(
        parts._replace(netloc=address).geturl() if user_info else url,
        headers={"User-Agent": f"quorumq/{__version__}"},
    )
    if authorization := _authorization(unquote(user_info), options):
        request.add_unredirected_header("Authorization", authorization)
    context = ssl.create_default_context(cafile=options.ca_file)
    handlers = [_HttpsRedirectsOnly(), urllib.request.HTTPSHandler(context=context)]
    if parts.scheme != "https":  # Plain HTTP is allowed only because it stays on loopback.
        handlers.append(urllib.request.ProxyHandler({}))
    with urllib.request.build_opener(*handlers).open(request, timeout=_TIMEOUT_S) as response:
        data = bytes(response.read(_DOCUMENT_BYTES_MAX + 1))
    if len(data) > _DOCUMENT_BYTES_MAX:
        raise ValueError(f"the document has more than {_DOCUMENT_BYTES_MAX} bytes")
    return data


def _authorization(secret: str, options: OidcOptions) -> str:
    if options.credentials_file is not None:
        # The file is read every time, because Kubernetes rotates the tokens that it mounts.
        secret = options.credentials_file.read_text("utf-8").strip()
    if ":" in secret:
        return f"Basic {b64encode(secret.encode()).decode()}"
    if not (secret.isascii() and secret.isprintable()):  # The error of http.client would quote it.
        raise ValueError("the credentials are neither a token nor user:password")
    return f"Bearer {secret}" if secret else ""


class _HttpsRedirectsOnly(urllib.request.HTTPRedirectHandler):
    """Passes the credentials on only to the same host and port."""

    def redirect_request(
        self, req: urllib.request.Request, *arguments: Any, **keywords: Any
    ) -> urllib.request.Request | None:
        request = super().redirect_request(req, *arguments, **keywords)
        if request is None or request.type != "https":
            return None
        is_same_host = urlsplit(request.full_url).netloc == urlsplit(req.full_url).netloc
        if is_same_host and (authorization := req.get_header("Authorization")):
            request.add_unredirected_header("Authorization", authorization)
        return request
