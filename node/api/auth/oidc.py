"""Verifies OpenID Connect JWTs against the issuer's JSON Web Key Set."""

from __future__ import annotations

import asyncio
import logging
import math
from typing import Any, NoReturn

import jwt

from node.api.auth.issuer_keys import DOWNLOAD_ERRORS, download_keys, without_nulls
from node.api.auth.options import OidcOptions
from node.api.auth.permissions import AuthMethod, Principal
from node.base.rpc.errors import RequestRefused

logger = logging.getLogger(__name__)

KEYS_REFRESH_S = 300.0
FETCH_INTERVAL_S_MIN = 5.0  # Tokens with unknown key ids must not flood the issuer.
CLOCK_LEEWAY_S = 30
GROUPS_MAX = 200
# Symmetric algorithms are excluded, because anyone who can read the key set could sign with them.
_ALGORITHMS = (
    *("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    *("ES256", "ES384", "ES512", "EdDSA"),
)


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
                algorithm, named = await asyncio.to_thread(_algorithm_and_key_id, token)
            key_id = await self._key_id(named)
            key = self._keys[key_id]
            async with self._decoding:
                claims = await asyncio.to_thread(self._decode, token, key, algorithm)
            return self._principal(claims, key_id)
        # PyJWT lets other exceptions through for claims and keys of an unexpected type.
        except (jwt.PyJWTError, TypeError, ValueError, OverflowError, RecursionError) as error:
            raise RequestRefused("UNAUTHENTICATED", f"the JWT is invalid: {error}") from None

    async def _key_id(self, named: str) -> str:
        if self._find(named) is None and not await self._fetch() and self._find(named) is None:
            raise RequestRefused(
                "THROTTLED",
                "the JWT's signing key is unknown, and the issuer's keys could not be fetched now",
                retry_after_ms=1_000,
            )
        key_id = self._find(named)
        if key_id is None:
            raise jwt.InvalidKeyError("its signing key is not among the issuer's keys")
        return key_id

    def _find(self, named: str) -> str | None:
        if not named and len(self._keys) == 1:
            return next(iter(self._keys))
        return named if named in self._keys else None

    async def _fetch(self) -> bool:
        """Returns whether the keys are current, which is unknown if they were fetched just now."""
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
        subject, groups = claims.get(options.subject_claim), claims.get(options.groups_claim, [])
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
            expires_at_ms=min(max(1, int(claims["exp"]) * 1000), 2**53 - 1),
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
