"""What all adapters share, apart from IO: their options, their limits, and their answer to a request without an engine."""

import json
import re
from collections.abc import Collection, Mapping
from typing import TypedDict

from prefixd._waits import WaitCallback

MAX_ATTEMPTS = 3
MAX_BODY_BYTES = 64 << 20
_MODEL_OF_FORM = re.compile(rb'; name=(?:"model"|model)\r\n(?:[^\r]{1,256}\r\n){0,8}\r\n([^\r]{1,256})\r\n')


class ChooseOptions(TypedDict, total=False):
    """The arguments that an adapter passes to `Client.choose`, in addition to the body and the path."""

    model: str
    engines: Collection[str] | None
    exclude: Collection[str]
    pool: str
    tenant: str | None
    max_wait: float | None
    on_wait: WaitCallback | None
    client: str
    weight: int
    priority: int
    session: str
    log_id: str
    traceparent: str


class NotSentError(Exception):
    """No engine gets a request. The adapter answers it with this status, these headers and this body."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"prefixd has no engine for the request: {reason}")
        self.status = {"unknown_model": 404, "unknown_pool": 404, "body_too_large": 413}.get(reason, 503)
        self.headers = {"content-type": "application/json", "x-prefixd-reason": reason}
        self.body = json.dumps({"error": {"message": str(self), "code": reason}}).encode()


def choose_arguments(headers: Mapping[str, str], body: bytes, options: ChooseOptions) -> tuple[bytes, ChooseOptions]:
    """Returns the body and the options of a request's `choose`."""
    if len(body) > MAX_BODY_BYTES:
        raise NotSentError("body_too_large")
    defaults = ChooseOptions(log_id=headers.get("x-request-id", ""), traceparent=headers.get("traceparent", ""))
    if headers.get("content-type", "").startswith("multipart/"):
        # The nodes can't read a form, such as that of a transcription.
        found = _MODEL_OF_FORM.search(body)
        defaults["model"], body = found[1].decode(errors="replace") if found else "", b""
    return body, defaults | options


def is_retried(status: int) -> bool:
    """Returns true if another engine may serve a request that has got this status. 501 means that no engine implements it."""
    return status == 429 or (status >= 500 and status != 501)
