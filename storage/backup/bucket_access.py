"""How a bucket is reached: its endpoint, its credentials, and error texts without them.

obstore is the library that talks to S3 and Google. `connect` makes its client, and `explain` turns its errors into one
line without secrets.

The bucket's own credentials are in the QUORATE_BUCKET_* variables. Without those, obstore finds the application's: in
the AWS_* or GOOGLE_* variables, or by the role of the task or the machine. The two are never combined. If the variables
leave a doubt about which credentials or which service is meant, we raise OSError instead of guessing.

`spelling.plain` and `spelling.free_text` remove the blanks, quotes and comments that env files leave around a value.
`free_text` keeps a # that may be part of a secret. `spelling.variable` applies either, and gives None for no value.
"""

import os
import re
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from storage.backup.location import Bucket
from storage.backup.target import PATIENCE_S
from transport import spelling
from transport.key_text import BUCKET_CREDENTIALS
from transport.util.text import escaped

if TYPE_CHECKING:
    from obstore.store import GCSStore, S3Credential, S3Store

_KEY_ID, _SECRET, _TOKEN, _ACCOUNT = BUCKET_CREDENTIALS

_SECRET_VARIABLE: Final = re.compile(
    r"(AWS|GOOGLE|QUORATE_BUCKET)_\w*(KEY|KEY_ID|TOKEN|SECRET|KEY_BASE64)", re.IGNORECASE
)
_SECRET_IN_URL: Final = re.compile(r"(?<=://)[^\s]*@|\?[^\s)]*")
"""Matches a URL's user and password, and its query, which may have a signature."""
_ANSWER: Final = re.compile(r"<Code>([^<]+)</Code>(?:\s*<Message>([^<]*)</Message>)?")
"""Matches the XML of a service's refusal, which obstore quotes in its error."""
_SERVER: Final = re.compile(r"(https?://[^/\s]+)")
_CAUSE: Final = re.compile(r'(?:message|error): "([^"]+)"')
"""Matches each of the nested causes in obstore's error for a failed connection. The root cause is the last."""
_REASON_CHARS_MAX: Final = 400

_S3_ENDPOINT: Final = "AWS_ENDPOINT_URL_S3"
_ENDPOINTS: Final = (_S3_ENDPOINT, "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
"""The variables that can name an S3 service. The first that has a value counts."""
_IN_HEADERS: Final = ("access_key_id", "session_token", "region", "default_region")
"""The options of obstore whose values go into HTTP headers, and so must be printable."""
_OTHER_OPTIONS: Final = (
    "secret_access_key",
    "role_arn",
    "role_session_name",
    "web_identity_token_file",
    "virtual_hosted_style_request",
    "server_side_encryption",
    "sse_kms_key_id",
)
"""We read these options and `_IN_HEADERS` from their variables, such as AWS_ROLE_ARN, and pass them on tidied.

obstore would read the same variables by itself, but with every stray character.
"""


def connect(bucket: Bucket, prefix: str, timeout_s: float, **s3_options: Any) -> S3Store | GCSStore:
    """A client for a prefix.  It imports obstore, and sends nothing yet.  Raises OSError for wrong variables."""
    from obstore.store import GCSStore, S3Store

    given = _google_options(bucket) if bucket.is_google else _s3_options(bucket) | s3_options
    endpoint = given.get("endpoint", bucket.endpoint)
    return (GCSStore if bucket.is_google else S3Store)(
        bucket.name,
        prefix=prefix or None,
        client_options={"allow_http": endpoint.startswith("http://"), "timeout": timedelta(seconds=timeout_s)},
        # We allow few and quick retries, because the callers try again by themselves, and report the error meanwhile.
        # PATIENCE_S is how long they wait for a call.
        retry_config={"max_retries": 3, "retry_timeout": timedelta(seconds=PATIENCE_S / 4)},
        **{name: value for name, value in given.items() if value},
    )


def why_endpoint_is_in_doubt(bucket: Bucket) -> str:
    """Why an empty bucket's backups may be at another service; "" if they cannot be.

    Release 0.4.0 used AWS_ENDPOINT_URL_S3 even if the URL named another endpoint. The servers of a new cluster could
    therefore overlook the backups which that release has made, and begin with an empty store.
    """
    if bucket.is_google or _is_set(_KEY_ID):
        return ""  # Release 0.4.0 had neither Google's buckets nor a bucket's own credentials.
    other = spelling.plain(os.environ.get(_S3_ENDPOINT, "")).rstrip("/")
    if bucket.endpoint and other and _service(other) != _service(bucket.endpoint):
        return (
            f"{bucket} has no backup at {bucket.endpoint}, which is the endpoint in --backup-to. With these settings, "
            f"Quorate 0.4.0 has backed up to {escaped(_SECRET_IN_URL.sub('', other))}, which is the endpoint in "
            f"{_S3_ENDPOINT}. If your backups are there, copy them over or name that endpoint in the URL. To begin "
            "with an empty store, add &first-start=true to the URL"
        )
    return ""


def explain(error: BaseException) -> str:
    """An error in one line: the service's own words, the root cause of a failed connection, or obstore's first line.

    A secret from the environment is replaced by the name of its variable.
    """
    text = str(error)
    if answer := _ANSWER.search(text):
        reason = f"{answer[1]}: {answer[2]}" if answer[2] else answer[1]
    elif (server := _SERVER.search(text)) and (causes := _CAUSE.findall(text)):
        reason = f"{server[1]}: {causes[-1]}"
    else:
        reason = text.partition("\n")[0]
    for variable, value in os.environ.items():
        if _SECRET_VARIABLE.fullmatch(variable):
            for secret in filter(None, (spelling.free_text(value), spelling.plain(value))):
                reason = reason.replace(secret, f"${variable}")
    return escaped(_SECRET_IN_URL.sub("", reason)[:_REASON_CHARS_MAX])


def _s3_options(bucket: Bucket) -> dict[str, Any]:
    """The options of obstore for S3. Raises OSError if the variables are wrong or ambiguous."""
    own, given = _own_credentials(), _options_of_variables()
    endpoint = bucket.endpoint or _endpoint_of_variables()
    # The two differ only if the URL names no endpoint, and a variable does.
    if own and endpoint != bucket.endpoint:
        raise OSError(
            f"the bucket has its own credentials, so {next(filter(_is_set, _ENDPOINTS))} may be meant for your "
            "application: name the bucket's service in the query of its URL, as in endpoint=https://HOST"
        )
    if own:
        # We pass a provider, because obstore would combine plain options with the application's AWS_SESSION_TOKEN. And
        # the application's AWS_SKIP_SIGNATURE must not keep our requests from being signed.
        given.update(credential_provider=lambda: own, skip_signature="false")
    # obstore prefers AWS_ENDPOINT_URL_S3 to its option `endpoint`.
    given.update(endpoint=endpoint, aws_endpoint_url_s3=endpoint)
    given["region"] = bucket.region or given["region"] or given["default_region"]
    return given


def _own_credentials() -> S3Credential | None:
    """The credentials in the QUORATE_BUCKET_* variables, or None if none of those is defined."""
    # An empty variable counts: its secret may have failed to load, and the application's must not stand in.
    if not {_KEY_ID, _SECRET, _TOKEN} & os.environ.keys():
        if _is_set(_ACCOUNT):
            raise OSError(f"{_ACCOUNT} is for gs://, and s3:// takes {_KEY_ID} and {_SECRET}")
        return None
    key_id, secret = _for_header(_KEY_ID), spelling.variable(_SECRET, spelling.free_text)
    if not key_id or not secret:
        raise OSError(
            f"{_SECRET if key_id else _KEY_ID} has no value: set it, or remove all QUORATE_BUCKET_* variables to use "
            "the application's credentials"
        )
    return {"access_key_id": key_id, "secret_access_key": secret, "token": _for_header(_TOKEN), "expires_at": None}


def _google_options(bucket: Bucket) -> dict[str, Any]:
    """The options of obstore for Google. The own account may be given as a key's JSON, or as the path of its file."""
    if _ACCOUNT not in os.environ:
        if _is_set(_KEY_ID):
            raise OSError(f"{_KEY_ID} is for s3://, and gs:// takes a service account's key in {_ACCOUNT}")
        return {"base_url": bucket.endpoint}
    if "GOOGLE_BEARER_TOKEN" in os.environ:
        raise OSError(f"GOOGLE_BEARER_TOKEN would be used in place of {_ACCOUNT}: remove one of them")
    account = spelling.free_text(os.environ[_ACCOUNT])
    if account.startswith("{"):
        return {"base_url": bucket.endpoint, "service_account_key": account}
    if not os.path.isfile(account):
        raise OSError(f"{_ACCOUNT} names no file: give it the path of a service account's key, or that key's JSON")
    return {"base_url": bucket.endpoint, "service_account": account}


def _endpoint_of_variables() -> str:
    """The S3 service that the variables name, or "" for Amazon's. Raises OSError if a variable is wrong."""
    for variable in _ENDPOINTS:
        if endpoint := spelling.variable(variable, spelling.plain):
            if "@" in endpoint:
                raise OSError("the endpoint has credentials: put them into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
            if not re.fullmatch(r"https?://[\w.:/%~+=\[\]-]+", endpoint, re.ASCII):
                raise OSError(f"the endpoint in {variable} must begin with https:// or http://, and be one URL")
            return endpoint
    # An empty variable may come from a template that lacked a value. Amazon would then get another service's backups.
    if empty := [variable for variable in _ENDPOINTS if variable in os.environ]:
        raise OSError(f"{empty[0]} is set but empty: set it to the service's URL, or remove it to use Amazon S3")
    return ""


def _options_of_variables() -> dict[str, Any]:
    options = {name: spelling.variable(f"AWS_{name.upper()}", spelling.free_text) for name in _OTHER_OPTIONS}
    return options | {name: _for_header(f"AWS_{name.upper()}") for name in _IN_HEADERS}


def _for_header(variable: str) -> str | None:
    """The value of a variable that goes into an HTTP header."""
    value = spelling.variable(variable, spelling.plain)
    if value and not value.isprintable():
        raise OSError(f"{variable} has characters that cannot be printed, such as a line end: leave them out")
    return value


def _is_set(variable: str) -> bool:
    return bool(spelling.plain(os.environ.get(variable, "")))


def _service(endpoint: str) -> str:
    """An endpoint in a form that can be compared."""
    return endpoint.lower().removesuffix(":443" if endpoint.startswith("https") else ":80")
