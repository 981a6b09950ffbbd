"""Verifies OpenID Connect JWTs against the issuer's JSON Web Key Set."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, NoReturn

import jwt

from node.api.auth.issuer_requests import discover, endpoint_in, get_document
from node.api.auth.options import OidcOptions
from node.api.auth.permissions import AuthMethod, Principal, is_garbled, is_provider_group
from node.api.auth.providers.provider import ProviderFailed
from node.base.background.timing import backoff_s
from node.base.rpc.errors import RequestRefused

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
_DISPLAY_NAME_CLAIMS = ("preferred_username", "email", "name")


class Claims(NamedTuple):
    """Holds the contents of a token whose signature, issuer, audience and expiry are valid."""

    values: dict[str, Any]
    key_id: str

    @property
    def display_name(self) -> str:
        """A name that people recognize, because most issuers' subjects are random ids."""
        for name in map(self.values.get, _DISPLAY_NAME_CLAIMS):
            if isinstance(name, str) and name and name.isprintable():
                return name[:255]
        return ""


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

    def current_key(self, preferred_id: str) -> str:
        """Returns the id of a key that the issuer has not withdrawn, if it has any."""
        return preferred_id if preferred_id in self._keys else next(iter(self._keys), "")

    async def look_for_key(self, key_id: str) -> None:
        """Fetches the keys if one is unknown. Raises RequestRefused THROTTLED if that fails."""
        with suppress(jwt.InvalidKeyError):
            await self._key_id(key_id)

    async def refresh_keys(self) -> NoReturn:
        """Fetches the keys periodically, so that a withdrawn key stops being accepted."""
        failures = 0
        while True:
            if await self._fetch():
                failures = 0
                await asyncio.sleep(KEYS_REFRESH_S)
            else:
                failures += 1
                await asyncio.sleep(backoff_s(failures, FETCH_INTERVAL_S_MIN, KEYS_REFRESH_S))

    async def verify(self, token: str) -> Principal:
        """Raises RequestRefused: UNAUTHENTICATED, or THROTTLED while keys cannot be fetched."""
        return self.principal_of(await self.claims_of(token))

    async def claims_of(self, token: str) -> Claims:
        """Verifies a token for `oidc_audience`. Raises RequestRefused as `verify` does."""
        with _refusing_invalid("JWT"):
            return await self._claims(token, self._options.audience)

    async def claims_of_id_token(self, token: str) -> Claims:
        """Verifies a token for `oidc_client_id`. Raises RequestRefused as `verify` does."""
        assert self._options.client is not None
        client_id = self._options.client.client_id
        with _refusing_invalid("ID token"):
            claims = await self._claims(token, client_id)
            if claims.values.get("azp", client_id) != client_id:
                raise ValueError("it was issued to another client")
        return claims

    def principal_of(self, claims: Claims) -> Principal:
        """Raises RequestRefused UNAUTHENTICATED."""
        name = self._options.subject_claim
        subject = claims.values.get(name)
        with _refusing_invalid("JWT"):
            if not isinstance(subject, str) or not 1 <= len(subject) <= 255:
                raise ValueError(f"its claim {name} is not 1 to 255 characters")
            subject.encode()  # JSON can carry lone surrogates, which no later step could encode.
        return Principal(
            f"oidc:{subject}",
            AuthMethod.OIDC,
            groups=self.groups_in(claims.values) or (),
            # An expiry of 0 would mean never.
            expires_at_ms=min(max(1, int(claims.values["exp"]) * 1000), _EXPIRES_AT_MS_MAX),
            proof=claims.key_id,
            display_name=claims.display_name,
        )

    def groups_in(self, claims: dict[str, Any]) -> tuple[str, ...] | None:
        """Returns the groups, or None if the claims do not mention any.

        Raises RequestRefused UNAUTHENTICATED if a group is unknown, since to omit it would lift its
        deny entries.
        """
        name = self._options.groups_claim
        listed = claims.get(name)
        listed = [listed] if isinstance(listed, str) else listed
        with _refusing_invalid("JWT"):
            if _is_listed_elsewhere(name, claims):
                raise ValueError(
                    f"the issuer has left out its claim {name}, as Entra ID does above 200 groups;"
                    " have it send only the groups that are assigned to the application"
                )
            if listed is None:
                return None
            if not isinstance(listed, list) or len(listed) > GROUPS_MAX:
                raise ValueError(f"its claim {name} is no list of {GROUPS_MAX} at most")
            if any(not isinstance(group, str) or is_garbled(group) for group in listed):
                raise ValueError(f"its claim {name} has an entry that is not a name")
        # No ACL entry can name the first kind, and the second is not the issuer's to give.
        names = (group for group in listed if group.isprintable())
        names = (one for one in names if not is_provider_group(one, self._options.other_providers))
        return tuple(dict.fromkeys(f"group:{one}" for one in names))

    async def _claims(self, token: str, audience: str) -> Claims:
        async with self._decoding:
            algorithm, claimed_id = await asyncio.to_thread(_algorithm_and_key_id, token)
        key_id = await self._key_id(claimed_id)
        key = self._keys[key_id]
        async with self._decoding:
            values = await asyncio.to_thread(self._decode, token, key, algorithm, audience)
        return Claims(values, key_id)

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
                self._keys = await _download_keys(self._options)
            except ProviderFailed as error:
                logger.warning("cannot fetch the keys of the OIDC issuer: %s", error)
                return False
            return True

    def _decode(
        self, token: str, key: dict[str, Any], algorithm: str, audience: str
    ) -> dict[str, Any]:
        if key.get("alg", algorithm) != algorithm:
            raise jwt.InvalidAlgorithmError("its signature algorithm is not that of its key")
        return _ClaimsDecoder().decode(
            token,
            jwt.Key.load(jwt.PyJWK(key, algorithm).key, algorithm),
            algorithms=[algorithm],
            audience=audience,
            issuer=self._options.issuer,
            leeway=CLOCK_LEEWAY_S,
            options={"require": ["exp", "iss", "aud"]},
        )


def _is_listed_elsewhere(name: str, claims: dict[str, Any]) -> bool:
    """Recognizes a distributed claim (OIDC Core 5.6.2), and what Entra ID sends in its place."""
    distributed = claims.get("_claim_names") or {}
    if not isinstance(distributed, dict) or name in distributed or f"{name}:src1" in claims:
        return True
    return name == "groups" and bool(claims.get("hasgroups")) and not claims.get(name)


@contextmanager
def _refusing_invalid(kind: str) -> Iterator[None]:
    try:
        yield
    # PyJWT lets other exceptions through for claims and keys of an unexpected type.
    except (jwt.PyJWTError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise RequestRefused("UNAUTHENTICATED", f"the {kind} is invalid: {error}") from None


def _algorithm_and_key_id(token: str) -> tuple[str, str]:
    header = jwt.get_unverified_header(token)
    if header.get("alg") not in _ALGORITHMS:
        raise jwt.InvalidAlgorithmError("its signature algorithm is not accepted")
    return header["alg"], header.get("kid", "")


class _ClaimsDecoder(jwt.PyJWT):
    """Treats a claim that is `null` as absent, before PyJWT validates the claims."""

    def _decode_payload(self, decoded: dict[str, Any]) -> dict[str, Any]:
        return without_nulls(super()._decode_payload(decoded))


async def _download_keys(options: OidcOptions) -> dict[str, dict[str, Any]]:
    """Returns the signing keys by id. Raises ProviderFailed."""
    url = options.jwks_url or endpoint_in(await discover(options), "jwks_uri")
    match await get_document(url, options):
        case {"keys": list(listed)}:
            keys = (without_nulls(key) for key in listed if isinstance(key, dict))
            return {str(key.get("kid", "")): key for key in keys if key.get("use", "sig") == "sig"}
    raise ProviderFailed("the document is not a JSON Web Key Set")


def without_nulls(members: dict[str, Any]) -> dict[str, Any]:
    """Some issuers write `null` for a member that they do not set."""
    return {name: value for name, value in members.items() if value is not None}
