"""Finds the first token, the id, the usage and a late error in a response that passes by. It does no IO, and its memory is bounded."""

import contextlib
import json
import re
from collections.abc import Mapping
from typing import Any

_KEPT_BYTES = 4 << 10
"""The part of a line that is examined, the largest usage, and the end of the body that is always kept."""
_WINDOW_BYTES = 16 << 10
"""The body is searched for a usage whenever this much has arrived."""
_PREAMBLE = ("response.created", "response.queued", "response.in_progress", "message_start", "ping")
"""Types of the events that an engine sends before the prefill."""
_USAGE = re.compile(rb'"usage"\s*:\s*(?=\{)')
_RESPONSE_ID = re.compile(rb'"id"\s*:\s*"(resp_[!#-~]{1,123})"')
_DECODER = json.JSONDecoder()


class ResponseReader:
    """Reads one body with a successful status. Chunks may end anywhere."""

    def __init__(self, path: str, headers: Mapping[str, str]) -> None:
        self.has_first_token = False
        self.response_id = ""
        self.prompt_tokens = 0
        self.cached_tokens: int | None = None
        self.output_tokens: int | None = None
        content_type = headers.get("content-type", "")
        self._is_stream = content_type.startswith(("text/event-stream", "application/x-ndjson"))
        self._has_events = content_type.startswith("text/event-stream") and headers.get("content-encoding", "identity") == "identity"
        self._is_responses_api = path.rstrip("/").endswith("/responses")
        self._head = b""
        self._line = b""
        self._window = bytearray()

    def read(self, chunk: bytes) -> None:
        """Reads the next chunk."""
        if self._is_responses_api and not self.response_id and len(self._head) < _KEPT_BYTES:
            self._head += chunk[:_KEPT_BYTES]
            if found := _RESPONSE_ID.search(self._head):
                self.response_id = found[1].decode()
        if self._is_stream and not self.has_first_token:
            self.has_first_token = not self._has_events or self._has_token(chunk)
        self._window += chunk
        if len(self._window) > _WINDOW_BYTES:
            self._read_usages()
            del self._window[:-_KEPT_BYTES]

    def finish(self) -> tuple[bool, int]:
        """Completes the usage. Returns whether the answer has ended, and the status of an error in a stream, or 0."""
        self._read_usages()
        if not self._has_events:
            return self.prompt_tokens > 0, 0
        tail = bytes(self._window[-_KEPT_BYTES:])
        # In the Responses API, only the last event has a usage.
        has_ended = (self._is_responses_api and self.prompt_tokens > 0) or b'"message_stop"' in tail or tail.rstrip().endswith(b"[DONE]")
        if b'"response.failed"' in tail:
            return has_ended, 500
        return has_ended, max((_error_status(_event(line)) for line in tail.split(b"\n") if b'"error"' in line), default=0)

    def _has_token(self, chunk: bytes) -> bool:
        *lines, rest = (self._line + chunk).split(b"\n")
        self._line = rest[:_KEPT_BYTES]
        return any(self._is_token(line[:_KEPT_BYTES]) for line in lines if line.startswith(b"data:"))

    def _is_token(self, line: bytes) -> bool:
        event = _event(line)
        if not event:
            # The line is too long to parse, or is [DONE]. The first events of the Responses API repeat the instructions and the tools.
            return not self._is_responses_api and b"{" in line
        if event.get("type") in _PREAMBLE or _error_status(event):
            return False
        match event:
            case {"choices": [{"delta": {"role": _, **others}}]}:
                return any(others.values())
        return True

    def _read_usages(self) -> None:
        """Reads all usages in the window. The Messages API has the prompt in its first event, and the output in its last."""
        for found in _USAGE.finditer(self._window):
            with contextlib.suppress(ValueError, RecursionError):
                usage, _ = _DECODER.raw_decode(self._window[found.end() : found.end() + _KEPT_BYTES].decode(errors="replace"))
                # The Messages API counts the cached tokens separately.
                inputs = ("input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens")
                if prompt := _count(usage, "prompt_tokens") or sum(_count(usage, name) or 0 for name in inputs):
                    details = usage.get("prompt_tokens_details") or usage.get("input_tokens_details") or usage
                    self.prompt_tokens, self.cached_tokens = prompt, _count(details, "cached_tokens", "cache_read_input_tokens")
                if (output := _count(usage, "completion_tokens", "output_tokens")) is not None:
                    self.output_tokens = output


def _event(line: bytes) -> dict[str, Any]:
    """Returns the fields of a line of data; none if it has no JSON object."""
    try:
        fields = json.loads(line.removeprefix(b"data:"))
    except (ValueError, RecursionError):
        return {}
    return fields if isinstance(fields, dict) else {}


def _error_status(event: dict[str, Any]) -> int:
    """Returns the HTTP status that corresponds to an error event; 0 for other events."""
    match event.get("error") or (event if "error" in (event.get("type"), event.get("object")) else None):
        case None:
            return 0
        case {"code": int(code)} if 400 <= code < 600:
            return code
        case {"type": "invalid_request_error"}:
            return 400
    return 500


def _count(fields: object, *names: str) -> int | None:
    """Returns the first of some counts that an object has."""
    return next((fields[name] for name in names if isinstance(fields, dict) and isinstance(fields.get(name), int)), None)
