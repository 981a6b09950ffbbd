"""Verifies requests that botocore has signed. Nothing is sent."""

import hashlib
import time
from urllib.parse import urlsplit

import pytest
from botocore.auth import SigV4Auth, SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from multidict import CIMultiDict

from node.api.auth import access_keys
from node.api.auth.credentials import BearerToken
from node.protocols.sqs.signature import HttpParts, SignatureRefused, credentials_of
from node.store.metadata.security.model import StoredToken

KEY_ID, SECRET = access_keys.new_access_key()
KEY = StoredToken(
    number=1,
    token_id=KEY_ID,
    user="ada",
    secret_sha256=b"",
    description="",
    created_at_ms=0,
    expires_at_ms=0,
    signing_secret=SECRET,
)
HOST = "127.0.0.1:9460"
TARGET = {"X-Amz-Target": "AmazonSQS.GetQueueAttributes"}


def signed(path="/", *, expires=0, key=(KEY_ID, SECRET), scope=("sqs", "us-east-1"), **parts):
    request = AWSRequest(parts.pop("method", "POST"), f"http://{HOST}{path}", **parts)
    arguments = (Credentials(*key), *scope)
    (SigV4QueryAuth(*arguments, expires) if expires else SigV4Auth(*arguments)).add_auth(request)
    sent = request.prepare()
    url = urlsplit(sent.url)
    return HttpParts(
        sent.method,
        f"{url.path}?{url.query}",
        CIMultiDict([*request.headers.items(), ("Host", HOST)]),
        hashlib.sha256(sent.body or b"").hexdigest(),
    )


def read(request, after_s=0, **options):
    return credentials_of(request, now_ms=int((time.time() + after_s) * 1000), **options)


def is_valid(request, after_s=0):
    return access_keys.SigningKeys().matches(KEY, read(request, after_s))


def with_header(request, name, value):
    headers = CIMultiDict(request.headers)
    headers[name] = value
    return request._replace(headers=headers)


def code_of(request, after_s=0):
    with pytest.raises(SignatureRefused) as caught:
        read(request, after_s)
    return caught.value.code


@pytest.mark.parametrize("expires", [0, 60], ids=["header", "presigned"])
@pytest.mark.parametrize(
    "parts",
    [
        {},
        {"headers": TARGET | {"X-Note": "  two   words "}},
        {"path": "/123456789012/orders.fifo/"},
        {"path": "/a%20b//./c/../%C3%BC"},
        {"method": "GET", "params": {"b": "x y+z/ü&=~*", "a": "", "a.1": "1", "a-": "2"}},
        {"scope": ("sqs", "elasticmq")},
        {"key": (KEY_ID, SECRET, "a session/token=")},
    ],
)
def test_botocore_signatures_are_accepted(parts, expires):
    assert is_valid(signed(**parts, expires=expires))


def test_a_date_header_and_repeated_headers_are_accepted():
    assert is_valid(signed(headers={"Date": "replaced by the signer"}))
    request = signed(headers=CIMultiDict([("X-Note", "1"), ("X-Note", "2")]))
    assert request.headers.getall("X-Note") == ["1", "2"]
    assert is_valid(request)


@pytest.mark.parametrize("expires", [0, 60], ids=["header", "presigned"])
def test_any_change_invalidates_a_signature(expires):
    request = signed("/q?Action=A", headers=TARGET, expires=expires, data=b"" if expires else b"{}")
    assert is_valid(request)
    for changed in (
        request._replace(method="GET"),
        request._replace(body_sha256=hashlib.sha256(b"other").hexdigest()),
        request._replace(target=request.target.replace("/q?", "/r?")),
        request._replace(target=request.target.replace("Action=A", "Action=B")),
        request._replace(target=request.target + "&QueueUrl=\udcff"),
        with_header(request, "Host", "other:9460"),
        with_header(request, "X-Amz-Target", "AmazonSQS.PurgeQueue"),
        signed(key=(KEY_ID, "wrong"), expires=expires),
    ):
        assert not is_valid(changed)


def test_the_body_and_the_operation_must_be_signed():
    unsigned = AWSRequest("POST", f"https://{HOST}/", data=b"{}")
    unsigned.context["payload_signing_enabled"] = False
    SigV4Auth(Credentials(KEY_ID, SECRET), "sqs", "us-east-1").add_auth(unsigned)
    assert unsigned.headers["X-Amz-Content-SHA256"] == "UNSIGNED-PAYLOAD"
    headers = CIMultiDict([*unsigned.headers.items(), ("Host", HOST)])
    assert not is_valid(HttpParts("POST", "/", headers, hashlib.sha256(b"{}").hexdigest()))
    added = with_header(signed(), "X-Amz-Target", "AmazonSQS.PurgeQueue")
    assert code_of(added) == "IncompleteSignature"


def test_a_signature_is_valid_for_a_limited_time():
    for request, lifetime_s in ((signed(), 900), (signed(expires=86_400), 86_400)):
        assert is_valid(request, -880)
        assert is_valid(request, lifetime_s - 20)
        assert code_of(request, -920) == code_of(request, lifetime_s + 20) == "RequestExpired"
    assert code_of(signed(expires=604_801)) == "IncompleteSignature"


def test_malformed_signatures_get_the_codes_of_aws():
    request = signed()
    header = request.headers["Authorization"]
    assert code_of(signed(scope=("s3", "us-east-1"))) == "SignatureDoesNotMatch"
    assert (
        code_of(with_header(request, "X-Amz-Date", "20200101T000000Z")) == "SignatureDoesNotMatch"
    )
    for name, value in (
        ("Authorization", "AWS3-HTTPS x"),
        ("Authorization", header.replace("Signature=", "Other=")),
        ("Authorization", header.replace("/aws4_request", "")),
        ("Authorization", header.replace("host;", "")),
        ("Authorization", header.replace("us-east-1", "\udcff")),
        ("X-Amz-Date", ""),
        ("X-Amz-Date", request.headers["X-Amz-Date"][:9] + "996161Z"),
    ):
        assert code_of(with_header(request, name, value)) == "IncompleteSignature", value
    assert not is_valid(with_header(request, "Authorization", header + "\udcff"))
    presigned = signed(expires=60)
    for name in ("Algorithm", "Credential", "Date", "SignedHeaders", "Signature"):
        without = presigned._replace(target=presigned.target.replace(f"X-Amz-{name}=", "x="))
        assert code_of(without) == "IncompleteSignature"


def test_only_foreign_keys_can_count_as_no_credentials():
    dummy = signed(key=("dummy", "dummy"))
    assert read(dummy).key_id == "dummy"
    assert read(dummy, 3_600, ignores_foreign_keys=True) is None
    assert read(signed(), ignores_foreign_keys=True).key_id == KEY_ID
    plain = HttpParts("POST", "/?Action=ListQueues", CIMultiDict(Host=HOST), "")
    assert read(plain) is None
    assert read(with_header(plain, "Authorization", "Bearer t")) == BearerToken("t")


def test_a_signing_key_is_derived_once_for_verified_requests(monkeypatch):
    derived, derive = [], access_keys._derive
    monkeypatch.setattr(access_keys, "_derive", lambda *of: derived.append(of) or derive(*of))
    monkeypatch.setattr(access_keys, "_SIGNING_KEYS_MAX", 1)
    keys, right = access_keys.SigningKeys(), read(signed())
    wrong = read(signed(key=(KEY_ID, "wrong"), scope=("sqs", "eu-west-1")))
    assert [keys.matches(KEY, one) for one in (right, wrong, right)] == [True, False, True]
    assert len(derived) == 2
    assert keys.matches(KEY, read(signed(scope=("sqs", "eu-west-1"))))
    assert keys.matches(KEY, right)
    assert len(derived) == 4
