"""Runs a small OIDC provider on loopback, which a test can make misbehave."""

import asyncio
import base64
import contextlib
import hashlib
import secrets
import ssl
import time
from urllib.parse import unquote_plus

import jwt
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from yarl import URL

from node.base.tls.directory import TlsDirectory
from node.local_node import free_ports

CLIENT_ID = "console"
CLIENT_SECRET = "s3cret +/:%"
AUDIENCE = "broker"


class IdentityProvider:
    """Signs in `user` without a password. Unlike a real provider, it accepts a code repeatedly.

    `access_claims` and `id_claims` override claims, `response` overrides members of the token
    response, and `fault` is a handler that replaces the token endpoint.
    """

    def __init__(self, folder):
        self.url = f"https://127.0.0.1:{free_ports(1)[0]}"
        self.tls = TlsDirectory(folder / "provider-tls")
        self.tls.initialize({1: ["127.0.0.1"]})
        self.secret_file = folder / "client-secret"
        self.secret_file.write_text(f"{CLIENT_SECRET}\n")
        self._published_key = Ed25519PrivateKey.generate()
        self._codes = {}
        self._refresh_tokens = {}
        self.reset()

    def reset(self):
        self.user = "ada"
        self.groups = ["staff"]
        self.is_disabled = False
        self.client_secret = CLIENT_SECRET
        self.lifetime_s = 600
        self.signing_key = self._published_key
        self.metadata = {}
        self.access_claims = {}
        self.id_claims = {}
        self.response = {}
        self.fault = None
        self.secret_methods = ("client_secret_basic", "client_secret_post")  # of the client
        self.user_info = {}  # overrides the claims at the UserInfo endpoint
        self.status = 200  # of an answer with tokens
        self.delay_s = 0  # between granting tokens and answering
        self.sign_outs = 0
        self.forms = []  # that the token endpoint has received

    @property
    def settings(self):
        return {
            "oidc_issuer": self.url,
            "oidc_audience": AUDIENCE,
            "oidc_ca_file": self.tls.ca_file,
            "oidc_client_id": CLIENT_ID,
            "oidc_client_secret_file": self.secret_file,
        }

    def authorize(self, url):
        """Returns the URL to which a browser is sent back after it has visited `url`."""
        query = URL(url).query
        assert (query["client_id"], query["response_type"]) == (CLIENT_ID, "code")
        assert query["code_challenge_method"] == "S256"
        code = secrets.token_urlsafe()
        self._codes[code] = self.user, query
        return URL(query["redirect_uri"]).with_query(code=code, state=query["state"])

    @contextlib.asynccontextmanager
    async def running(self):
        application = web.Application()
        application.router.add_get("/.well-known/openid-configuration", self._discovery)
        application.router.add_get("/keys", self._keys)
        application.router.add_get("/authorize", self._authorization)
        application.router.add_get("/logout", self._sign_out)
        application.router.add_get("/userinfo", self._user_info)
        application.router.add_post("/token", self._token)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*self.tls.node_files(1))
        runner = web.AppRunner(application, handler_cancellation=True, shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", URL(self.url).port, ssl_context=context).start()
            yield self
        finally:
            await runner.cleanup()

    async def _discovery(self, _request):
        document = {
            "issuer": self.url,
            "jwks_uri": f"{self.url}/keys",
            "authorization_endpoint": f"{self.url}/authorize?tenant=1",
            "token_endpoint": f"{self.url}/token",
            "userinfo_endpoint": f"{self.url}/userinfo",
            "end_session_endpoint": f"{self.url}/logout",
        }
        return web.json_response(document | self.metadata)

    async def _keys(self, _request):
        public = self._published_key.public_key()
        key = jwt.get_algorithm_by_name("EdDSA").to_jwk(public, as_dict=True)
        return web.json_response({"keys": [key | {"kid": "key"}]})

    async def _authorization(self, request):
        raise web.HTTPFound(self.authorize(str(request.url)))

    async def _sign_out(self, request):
        self.sign_outs += 1
        raise web.HTTPFound(request.query["post_logout_redirect_uri"])

    async def _user_info(self, _request):
        return web.json_response({"sub": f"id-{self.user}", "groups": self.groups} | self.user_info)

    async def _token(self, request):
        form = await request.post()
        self.forms.append(form)
        if self.fault is not None:
            return await self.fault(request)
        method = "client_secret_post" if "client_id" in form else "client_secret_basic"
        is_known = _client_of(request, form) == (CLIENT_ID, self.client_secret)
        if not is_known or method not in self.secret_methods:
            return web.json_response({"error": "invalid_client"}, status=401)
        if form["grant_type"] == "refresh_token":
            user, query = self._refresh_tokens.pop(form["refresh_token"], None), {}
        else:
            user, query = self._codes.get(form["code"], (None, {}))
            if not _matches(query, form):
                user = None
        if user is None or self.is_disabled:
            return web.json_response({"error": "invalid_grant"}, status=400)
        tokens = self._tokens(user, query.get("nonce")) | self.response
        await asyncio.sleep(self.delay_s)
        return web.json_response(tokens, status=self.status)

    def _tokens(self, user, nonce):
        claims = {"iss": self.url, "sub": f"id-{user}", "groups": self.groups}
        claims["exp"] = int(time.time()) + self.lifetime_s
        own = {"aud": CLIENT_ID, "nonce": nonce, "preferred_username": user}
        refresh_token = secrets.token_urlsafe()
        self._refresh_tokens[refresh_token] = user
        return {
            "access_token": self._signed(claims | {"aud": AUDIENCE} | self.access_claims),
            "id_token": self._signed(claims | own | self.id_claims),
            "refresh_token": refresh_token,
            "expires_in": self.lifetime_s,
        }

    def _signed(self, claims):
        return jwt.encode(claims, jwt.Key.load(self.signing_key, "EdDSA"), headers={"kid": "key"})


def _client_of(request, form):
    if header := request.headers.get("Authorization"):
        pair = base64.b64decode(header.removeprefix("Basic ")).decode()
        return tuple(map(unquote_plus, pair.split(":")))
    return form["client_id"], form.get("client_secret")


def _matches(query, form):
    digest = hashlib.sha256(form["code_verifier"].encode()).digest()
    challenge = base64.urlsafe_b64encode(digest).decode().rstrip("=")
    expected = query.get("code_challenge"), query.get("redirect_uri")
    return expected == (challenge, form["redirect_uri"])


def answering(body, status=200, headers=None):
    """Returns a fault with a fixed response."""

    async def answer(_request):
        return web.Response(body=body, status=status, headers=headers)

    return answer


async def hanging(_request):
    await asyncio.Event().wait()


async def dripping(request):
    """Sends a response that never ends, too quickly for the timeout of a single read."""
    response = web.StreamResponse()
    await response.prepare(request)
    with contextlib.suppress(ConnectionError):
        while True:
            await response.write(b" ")
            await asyncio.sleep(0.02)
    return response
