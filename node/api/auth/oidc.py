"""Verifies OpenID Connect JWTs against the issuer's JSON Web Key Set."""

from __future__ import annotations

import asyncio
import http.client
import json
import logging
import math
import ssl
import time
import urllib.error
import urllib.request
from base64 import b64encode
from typing import Any, NoReturn
from urllib.parse import unquote, urlsplit

import jwt

from node.api.auth.options import OidcOptions
from node.api.auth.permissions import AuthMethod, Principal
from node.base.config.checks import is_protected_url
from node.base.rpc.errors import RequestRefused
from quorumq import __version__

logger = logging.getLogger(__name__)

KEYS_REFRESH_S = 300.0
FETCH_INTERVAL_S_MIN = 5.0  # Tokens with unknown key ids must not flood the issuer.
CLOCK_LEEWAY_S = 30
GROUPS_MAX = 200
_EXPIRES_AT_MS_MAX = 2**53 - 1  # the largest integer that is safe in JSON
# Symmetric algorithms are excluded, because anyone who can read the key set could sign with them.
_ALGORITHMS = (
    *("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    *("ES256", "ES384", "ES512", "EdDSA"),
)

DOWNLOAD_ERRORS = (OSError, ValueError, http.client.HTTPException, RecursionError)
_ATTEMPTS = 3
_PAUSE_S = 0.1
_TIMEOUT_S = 3.0  # This applies to each read, and to all attempts until the last one begins.
_DOCUMENT_BYTES_MAX = 1 << 20


class OidcVerifier:
    """Turns a JWT into a principal. It keeps the last keys while the issuer is unreachable."""

    def __init__(self, options: OidcOptions) -> None:
        self._options = options
        self._keys: dict[str, dict[str, Any]] = {}  # by key id
        self._fetching = asyncio.Lock()
        # Anyone can present a JWT, so decoding must not occupy the event loop or all threads.
        self._decoding = asyncio.Lock()
        self._fetched_at = -math.inf

    def has_key(self, key_id: str) -> bool:
        return key_id in self._keys

    async def refresh_keys(self) -> NoReturn:
        """Fetches the keys periodically, so that a withdrawn key stops being accepted."""
        retry_s = FETCH_INTERVAL_S_MIN
        while True:
            is_current = await self._fetch()
            await asyncio.sleep(KEYS_REFRESH_S if is_current else retry_s)
            retry_s = FETCH_INTERVAL_S_MIN if is_current else min(2 * retry_s, KEYS_REFRESH_S)

    async def verify(self, token: str) -> Principal:
        """Raises RequestRefused: UNAUTHENTICATED, or THROTTLED while keys cannot be fetched."""
        try:
            async with self._decoding:
                algorithm, claimed_id = await asyncio.to_thread(_algorithm_and_key_id, token)
            key_id = await self._key_id(claimed_id)
            key = self._keys[key_id]
            async with self._decoding:
                claims = await asyncio.to_thread(self._decode, token, key, algorithm)
            return self._principal(claims, key_id)
        # PyJWT lets other exceptions through for claims and keys of an unexpected type.
        except (jwt.PyJWTError, TypeError, ValueError, OverflowError, RecursionError) as error:
            raise RequestRefused("UNAUTHENTICATED", f"the JWT is invalid: {error}") from None

    async def _key_id(self, claimed_id: str) -> str:
        """Returns the id of a token's signing key, and fetches the keys if it is unknown."""
        if self._find(claimed_id) is None:
            are_keys_current = await self._fetch()
            # A concurrent fetch may have brought the key, even if this one was skipped.
            if not are_keys_current and self._find(claimed_id) is None:
                raise RequestRefused(
                    "THROTTLED",
                    "the JWT's signing key is unknown,"
                    " and the issuer's keys could not be fetched now",
                    retry_after_ms=1_000,
                )
        key_id = self._find(claimed_id)
        if key_id is None:
            raise jwt.InvalidKeyError("its signing key is not among the issuer's keys")
        return key_id

    def _find(self, claimed_id: str) -> str | None:
        """A token may omit its key id if the issuer has only one key."""
        if not claimed_id and len(self._keys) == 1:
            return next(iter(self._keys))
        return claimed_id if claimed_id in self._keys else None

    async def _fetch(self) -> bool:
        """Returns whether it has downloaded the keys. It does not try soon after an attempt."""
        loop = asyncio.get_running_loop()
        async with self._fetching:
            if loop.time() - self._fetched_at < FETCH_INTERVAL_S_MIN:
                return False
            self._fetched_at = loop.time()
            try:
                self._keys = await asyncio.to_thread(download_keys, self._options)
            except DOWNLOAD_ERRORS as error:
                logger.warning("cannot fetch the keys of the OIDC issuer: %s", error)
                return False
            return True

    def _decode(self, token: str, key: dict[str, Any], algorithm: str) -> dict[str, Any]:
        if key.get("alg", algorithm) != algorithm:
            raise jwt.InvalidAlgorithmError("its signature algorithm is not that of its key")
        return _ClaimsDecoder().decode(
            token,
            jwt.PyJWK(key, algorithm).key,
            algorithms=[algorithm],
            audience=self._options.audience,
            issuer=self._options.issuer,
            leeway=CLOCK_LEEWAY_S,
            options={"require": ["exp", "iss", "aud"]},
        )

    def _principal(self, claims: dict[str, Any], key_id: str) -> Principal:
        options = self._options
        subject = claims.get(options.subject_claim)
        groups = claims.get(options.groups_claim, [])
        if not isinstance(subject, str) or not 1 <= len(subject) <= 255:
            raise ValueError(f"its claim {options.subject_claim} is not 1 to 255 characters")
        subject.encode()  # JSON can carry lone surrogates, which no later step could encode.
        groups = [groups] if isinstance(groups, str) else groups
        if not isinstance(groups, list) or len(groups) > GROUPS_MAX:
            raise ValueError(f"its claim {options.groups_claim} is no list of {GROUPS_MAX} at most")
        names = (group for group in groups if isinstance(group, str) and group.isprintable())
        return Principal(
            f"oidc:{subject}",
            AuthMethod.OIDC,
            groups=tuple(dict.fromkeys(f"group:{name}" for name in names)),
            # An expiry of 0 would mean never.
            expires_at_ms=min(max(1, int(claims["exp"]) * 1000), _EXPIRES_AT_MS_MAX),
            proof=key_id,
        )


def _algorithm_and_key_id(token: str) -> tuple[str, str]:
    header = jwt.get_unverified_header(token)
    if header.get("alg") not in _ALGORITHMS:
        raise jwt.InvalidAlgorithmError("its signature algorithm is not accepted")
    return header["alg"], header.get("kid", "")


class _ClaimsDecoder(jwt.PyJWT):
    """Treats a claim that is `null` as absent, before PyJWT validates the claims."""

    def _decode_payload(self, decoded: dict[str, Any]) -> dict[str, Any]:
        return without_nulls(super()._decode_payload(decoded))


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
    give_up_at = time.monotonic() + _TIMEOUT_S
    attempts = 0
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
