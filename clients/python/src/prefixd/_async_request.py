"""A request from the choice of its engine to its end, for asyncio. `generate.py` makes `_request.py` of this file."""

import logging
import secrets
import time
from collections.abc import Iterable
from types import TracebackType

import grpc

from prefixd import _messages
from prefixd._choices import Choices, drop_body
from prefixd._chooser import InFlightRequest
from prefixd._cluster import AsyncCluster
from prefixd._nodes import Target
from prefixd._progress import AsyncProgress, Ticket
from prefixd._proto import gateway_pb2 as pb
from prefixd.errors import PrefixdError, RefusedError
from prefixd.results import Engine

_LOG = logging.getLogger("prefixd")
_REPEAT_LOG_S = 60.0
_MAX_BODY_BYTES = 64 << 20
"""A larger body isn't sent. The nodes refuse what exceeds their --max-message-bytes."""
_FINAL_REASONS = ("none_allowed", "unknown_model", "unknown_pool")
"""With these reasons, the nodes have ruled out all engines, so the client doesn't fall back."""
_UNREACHABLE_STATUSES = (0, 502, 503, 504)
"""These are faults of the engine. Any other 5xx may be caused by the request."""


class AsyncChosenRequest:
    """A request and its engine. It counts as load of that engine, for all gateways, until the end of its `with` statement.

    Outside a `with` statement, end it with `complete`, `fail` or `cancel`. Only the first of these calls has an effect.
    """

    def __init__(
        self, cluster: AsyncCluster, choices: Choices, progress: AsyncProgress, call: pb.ChooseRequest, excluded: Iterable[str]
    ) -> None:
        self.engine: str | None = None
        """Replica id of the engine; None if no engine is known, or if all are excluded or ruled out by the nodes."""
        self.url = ""
        """Base URL of the engine; empty if it has registered no address."""
        self.headers: dict[str, str] = {}
        """Headers to add to the request, such as the one that selects a data-parallel rank."""
        self.prompt_tokens = 0
        self.cached_tokens = 0
        """Tokens of the prompt that the engine is predicted to have cached."""
        self.is_exact = False
        """True if both counts come from the model's own token ids and the engine's reports. Otherwise they are estimates."""
        self.reason = ""
        """Why the engine was chosen, or why there is none. It is `fallback` if the client has chosen without the nodes."""
        self.error: PrefixdError | None = None
        """Why the call to the nodes failed, if it did."""
        self.response_id = ""
        """Set this to the id of a response of the Responses API, so that requests that refer to it go to the same engine."""
        self._cluster = cluster
        self._choices = choices
        self._progress = progress
        self._call = call
        self._excluded = list(excluded)
        self._is_retry = False
        self._has_first_token = False
        # While the request is open, one of these two counts it.
        self._ticket: Ticket | None = None
        self._in_flight: InFlightRequest | None = None

    async def __aenter__(self) -> AsyncChosenRequest:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._end(pb.Progress.COMPLETED if kind is None else pb.Progress.CANCELLED)

    def first_token(self) -> None:
        """Reports that the first token of a streamed response has arrived. Further calls do nothing."""
        if self._in_flight is not None:
            self._in_flight.first_token()
        if self._ticket is not None and not self._has_first_token:
            self._report(self._ticket, pb.Progress.FIRST_TOKEN)
        self._has_first_token = True

    def complete(self) -> None:
        """Reports that the engine has sent the whole response."""
        self._end(pb.Progress.COMPLETED)

    def cancel(self) -> None:
        """Reports that the gateway no longer waits for the response, which is no fault of the engine."""
        self._end(pb.Progress.CANCELLED)

    def fail(self, status: int = 0) -> None:
        """Reports that the engine has failed. Without a status, or after 5xx, all requests avoid the engine for 10 seconds.

        After a retry, the only 5xx with this effect are 502, 503 and 504, because the request itself may cause the others.

        Args:
            status: HTTP status of the engine's response; 0 if there is none.
        """
        is_open = self._ticket is not None or self._in_flight is not None
        is_engine_fault = status in _UNREACHABLE_STATUSES or (status >= 500 and not self._is_retry)
        if self.engine is not None and is_open and is_engine_fault:
            self._choices.avoid(self._call.tenant_id, self.engine)
        self._end(pb.Progress.FAILED, status)

    async def retry(self, status: int = 0) -> bool:
        """Reports a failure like `fail`, and chooses an engine that this request hasn't tried. Returns false if there is none."""
        self.fail(status)
        if self.engine is None:
            return False
        self._excluded.append(self.engine)
        self._is_retry = True
        await self._choose()
        return self.engine is not None

    async def _choose(self) -> None:
        """Asks the nodes for an engine, and otherwise chooses among the last known engines."""
        self._has_first_token = False
        self.response_id = ""
        avoided = [engine for engine in self._choices.avoided(self._call.tenant_id) if engine not in self._excluded]
        response = await self._ask_nodes(avoided)
        if avoided and self._ticket is None and self.error is None:
            # Only an avoided engine may be left, such as the one that has a stored response.
            response = await self._ask_nodes([])
        self.prompt_tokens = response.prompt_tokens
        self.cached_tokens = response.cached_tokens
        self.is_exact = response.is_exact
        self.reason = response.reason
        if self._ticket is not None:
            self._use(_messages.engine(response.engine))
        elif self.reason not in _FINAL_REASONS and (fallback := self._choices.fall_back(self._call, self._excluded)) is not None:
            self._use(fallback.engine)
            self._in_flight = fallback.in_flight
            self.prompt_tokens, self.cached_tokens, self.is_exact, self.reason = fallback.prompt_tokens, 0, False, "fallback"
        elif self._is_body_too_large():
            # No engine is known, and the nodes can name one without the prompt.
            drop_body(self._call)
            await self._choose()
        else:
            self.engine, self.url, self.headers = None, "", {}

    async def _ask_nodes(self, avoided: list[str]) -> pb.ChooseResponse:
        """Calls `Choose`, and opens the ticket if the response has an engine."""
        call = self._call
        call.request_id = secrets.randbits(64) or 1
        call.excluded_engines[:] = [*self._excluded, *avoided]
        known = self._choices.known_model(call)
        call.known_engines_version = known.version
        self.error = None
        try:
            response, node = await self._call_nodes(known.preferred_node)
        except PrefixdError as error:
            # The traceback would keep this request, and so its body, in a reference cycle.
            self.error = error.with_traceback(None)
            if time.monotonic() - self._choices.logged_at >= _REPEAT_LOG_S:
                self._choices.logged_at = time.monotonic()
                _LOG.warning("Choose failed, so requests go to the last known engines: %s", error)
            return pb.ChooseResponse(reason="fallback")
        self._choices.learn(call, response, node, known)
        if response.HasField("engine"):
            self._ticket = Ticket(node, call.tenant_id, call.request_id)
            self._progress.open(self._ticket, self)
        return response

    async def _call_nodes(self, preferred: Target | None) -> tuple[pb.ChooseResponse, Target]:
        if len(self._call.body) > _MAX_BODY_BYTES:
            raise RefusedError(f"the body exceeds {_MAX_BODY_BYTES} bytes")
        timeout_s = self._cluster.config.lookup_timeout
        self._choices.check_outage(timeout_s)
        try:
            answer = await self._cluster.call_any_node(_messages.CHOOSE, self._call, timeout_s, preferred)
        except PrefixdError as error:
            self._choices.record_call(error)
            raise
        self._choices.record_call(None)
        return answer

    def _is_body_too_large(self) -> bool:
        cause = self.error.__cause__ if self.error else None
        is_refused = isinstance(cause, grpc.RpcError) and cause.code() is grpc.StatusCode.OUT_OF_RANGE
        return len(self._call.body) > (0 if is_refused else _MAX_BODY_BYTES)

    def _use(self, engine: Engine) -> None:
        self.engine, self.url, self.headers = engine.replica_id, engine.url, dict(engine.headers)

    def _end(self, event: pb.Progress.Event, status: int = 0) -> None:
        ticket, self._ticket = self._ticket, None
        in_flight, self._in_flight = self._in_flight, None
        if ticket is not None:
            self._report(ticket, event, status)
        if in_flight is not None:
            in_flight.finish()

    def _report(self, ticket: Ticket, event: pb.Progress.Event, status: int = 0) -> None:
        self._progress.report(ticket, pb.Progress(request_id=ticket.request_id, event=event, status=status, response_id=self.response_id))
