"""A request from the choice of its engine to its end, for asyncio. `generate.py` makes `_request.py` of this file."""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Iterable
from types import TracebackType
from typing import Self

import grpc

from prefixd import _messages
from prefixd._choices import Choices, Model, drop_body, guess_model
from prefixd._chooser import InFlightRequest
from prefixd._cluster import AsyncCluster
from prefixd._failures import RequestFailures
from prefixd._nodes import Target
from prefixd._pictures import shortened
from prefixd._progress import AsyncProgress, Ticket
from prefixd._proto import gateway_pb2 as pb
from prefixd._waits import WaitCallback, async_notify
from prefixd.errors import PrefixdError, RefusedError, UnavailableError
from prefixd.results import Engine

_LOG = logging.getLogger("prefixd")
_REPEAT_LOG_S = 60.0
_MAX_BODY_BYTES = 64 << 20
"""A larger body isn't sent. The nodes refuse what exceeds their --max-message-bytes."""
_MAX_FAILED_ATTEMPTS = 64
_NO_USAGE = (0, None, None)
_UNKNOWN_REQUEST = "unknown_request"
"""The reason of a node that doesn't have a waiting request."""
_FINAL_REASONS = ("none_allowed", "unknown_model", "unknown_pool")
"""With these reasons, the nodes have ruled out all engines, so the client doesn't fall back."""


class AsyncChosenRequest:
    """A request and its engine. It counts as load of that engine, for all gateways, until the end of its `with` statement.

    Outside a `with` statement, end it with `complete`, `fail` or `cancel`. Only the first of these calls has an effect.
    """

    def __init__(
        self,
        cluster: AsyncCluster,
        choices: Choices,
        progress: AsyncProgress,
        call: pb.ChooseRequest,
        body: bytes,
        *,
        excluded: Iterable[str],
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
        """True if both counts come from confirmed token ids and the engine's reports. Otherwise they are estimates."""
        self.reason = ""
        """Why the engine was chosen, or why there is none. It is `fallback` if the client has chosen without the nodes."""
        self.waited = 0.0
        """Seconds for which the request has waited in the queue."""
        self.wait_reason = ""
        """The latest cause of that wait, such as `cache` or `backlog`."""
        self.error: PrefixdError | None = None
        """Why the call to the nodes failed, if it did."""
        self.response_id = ""
        """Set this to the id of a response of the Responses API, so that requests that refer to it go to the same engine."""
        self._cluster = cluster
        self._choices = choices
        self._progress = progress
        self._call = call
        # Each read of `call.body` copies it.
        self._body_bytes = len(body)
        self._guessed_model = "" if call.model else guess_model(body)
        self._excluded = list(excluded)
        self._has_met_overload = False
        self._max_wait_s = 0.0
        self._on_wait: WaitCallback | None = None
        self._failures = RequestFailures(choices.failures, call.tenant_id)
        self._has_first_token = False
        self._usage: tuple[int, int | None, int | None] = _NO_USAGE
        self._began = time.monotonic()
        # While the request is open, one of these two counts it.
        self._ticket: Ticket | None = None
        self._in_flight: InFlightRequest | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._end(pb.Progress.COMPLETED if kind is None else pb.Progress.CANCELLED)

    def first_token(self) -> None:
        """Reports that the first token of a streamed response has arrived. Further calls do nothing."""
        if self._has_first_token or not self._is_open():
            return
        self._has_first_token = True
        self._failures.record_success()
        if self._in_flight is not None:
            self._in_flight.first_token()
        if self._ticket is not None:
            self._report(self._ticket, self._event(pb.Progress.FIRST_TOKEN))

    def set_usage(self, prompt_tokens: int, cached_tokens: int | None = None, output_tokens: int | None = None) -> None:
        """Sets the counts in the response's usage. They are sent with the next event, and let the nodes check their predictions.

        Args:
            prompt_tokens: All tokens of the prompt, including the cached ones.
            cached_tokens: How many of them the engine had cached, if the usage says so.
            output_tokens: Tokens of the answer.
        """
        if all(isinstance(count, int) and 0 <= count < 1 << 32 for count in (prompt_tokens, cached_tokens or 0, output_tokens or 0)):
            self._usage = (prompt_tokens, cached_tokens, output_tokens)

    def complete(self) -> None:
        """Reports that the engine has sent the whole response."""
        self._end(pb.Progress.COMPLETED)

    def cancel(self) -> None:
        """Reports that the gateway no longer waits for the response, which is no fault of the engine."""
        self._end(pb.Progress.CANCELLED)

    def fail(self, status: int = 0) -> None:
        """Reports that the engine has failed. Without a status, or after 5xx, other requests avoid the engine for 10 seconds.

        They avoid at most half of the engines, and none for a status that a retry gets too.

        Args:
            status: HTTP status of the engine's response; 0 if there is none.
        """
        if self.engine is not None and self._is_open():
            self._failures.record(Engine(self.engine, self.url), status)
        self._end(pb.Progress.FAILED, status)

    async def retry(self, status: int = 0) -> bool:
        """Reports a failure like `fail`, and at once chooses an engine that this request hasn't tried. Returns false if there is none."""
        if self.engine is None:
            return False
        if self._is_open():
            self._failures.record(Engine(self.engine, self.url), status)
            self._call.failed_attempts.add(replica_id=self.engine, status=status)
            del self._call.failed_attempts[:-_MAX_FAILED_ATTEMPTS]
        elif self.engine not in self._failures.engines():
            # The attempt has ended in another way.
            self._excluded.append(self.engine)
        self._call.elapsed_ms = _milliseconds(time.monotonic() - self._began)
        # The report of the failure says whether the nodes have recorded a retry, so it waits for their answer.
        ticket, self._ticket = self._ticket, None
        failure = self._event(pb.Progress.FAILED, status)
        self._end(pb.Progress.FAILED)
        try:
            await self._choose()
        finally:
            if ticket is not None:
                failure.is_retried = self._ticket is not None
                self._report(ticket, failure)
        return self.engine is not None

    async def _choose(self, max_wait_s: float = 0.0, on_wait: WaitCallback | None = None) -> None:
        """Chooses the engine of the next attempt. If it is interrupted, the request has no engine and is no load."""
        self.engine, self.url, self.headers = None, "", {}
        self._has_first_token = False
        self.response_id, self._usage = "", _NO_USAGE
        self._max_wait_s, self._on_wait = max_wait_s, on_wait
        try:
            await self._choose_engine()
        except BaseException:
            self.cancel()
            self.engine, self.url, self.headers = None, "", {}
            raise
        finally:
            self._on_wait = None

    async def _choose_engine(self) -> None:
        """Asks the nodes for an engine, and otherwise chooses among the last known engines. All calls share one timeout."""
        timeout_s = self._cluster.config.lookup_timeout
        # The wait so far is added to it before each call.
        deadline = time.monotonic() + timeout_s - self.waited
        if self._body_bytes > self._choices.max_body_bytes:
            self._call.body = body = shortened(self._call.body, self._choices.max_body_bytes)
            self._body_bytes = len(body)
        avoided = self._choices.avoided(self._call, self._excluded, self._failures)
        self.error = self._choices.outage(timeout_s)
        if self.error is not None and self._fall_back(avoided):
            return
        # Only this call counts. A later one has less time, so its failure says nothing about the nodes.
        if await self._ask_nodes(avoided, deadline):
            self._choices.record_unanswered(str(self.error), self._call.ByteSize(), deadline + self.waited)
        elif self.error is not None:
            # A node has refused the call. `learn` has recorded any other answer.
            self._choices.record_answer()
        if avoided and self.engine is None and self.error is None:
            # Only an avoided engine may be left, such as the one that has a stored response.
            await self._ask_nodes([], deadline)
        if self.engine is None and self.reason not in _FINAL_REASONS and not self._fall_back(avoided) and self._is_body_too_large():
            # No engine is known, and the nodes can name one without the prompt.
            drop_body(self._call)
            self._body_bytes = 0
            await self._ask_nodes(avoided, deadline)

    def _fall_back(self, avoided: list[str]) -> bool:
        """Lets the client choose. Returns false if it knows no engine for the request."""
        fallback = self._choices.fall_back(self._call, [*self._excluded, *self._failures.engines()], avoided)
        if fallback is None:
            return False
        self._in_flight = fallback.in_flight
        self._use(fallback.engine)
        self.prompt_tokens, self.cached_tokens, self.is_exact, self.reason = fallback.prompt_tokens, 0, False, "fallback"
        return True

    async def _ask_nodes(self, avoided: list[str], deadline: float) -> bool:
        """Calls `Choose`, and adopts its answer or its error. Returns true if other calls would wait for the nodes in vain too."""
        self._call.request_id = secrets.randbits(64) or 1
        self._call.excluded_engines[:] = [*self._excluded, *self._failures.engines(), *avoided]
        self.error = None
        try:
            response = await self._call_nodes(deadline + self.waited)
        except PrefixdError as error:
            # The traceback would keep this request, and so its body, in a reference cycle.
            self.error = error.with_traceback(None)
            if time.monotonic() - self._choices.logged_at >= _REPEAT_LOG_S:
                self._choices.logged_at = time.monotonic()
                _LOG.warning("Choose failed, so requests go to the last known engines: %s", error)
            response = pb.ChooseResponse(reason="fallback")
        self.prompt_tokens, self.cached_tokens = response.prompt_tokens, response.cached_tokens
        self.is_exact, self.reason = response.is_exact, response.reason
        if response.HasField("engine"):
            self._use(_messages.engine(response.engine))
        # Nodes that are too busy for one request may still answer another.
        return isinstance(self.error, UnavailableError) and not self._has_met_overload

    async def _call_nodes(self, deadline: float) -> pb.ChooseResponse:
        """Calls until the request waits no longer. Returns the answer, and opens the ticket if the answer has an engine."""
        call = self._call
        if self._body_bytes > _MAX_BODY_BYTES:
            raise RefusedError(f"the body exceeds {_MAX_BODY_BYTES} bytes")
        ticket, began = Ticket(call.tenant_id, call.request_id), None
        try:
            response, node, known = await self._send_whole(deadline - time.monotonic())
            began = time.monotonic() - self.waited
            while response.retry_after_ms and self.waited < self._max_wait_s:
                self.waited, self.wait_reason = time.monotonic() - began, response.reason
                if self._on_wait is not None:
                    await async_notify(self._on_wait, self.waited, self.wait_reason)
                await asyncio.sleep(max(min(response.retry_after_ms / 1000, self._max_wait_s - self.waited), 0))
                self.waited = time.monotonic() - began
                response, node, known = await self._ask_again(node, known)
        except BaseException as error:
            # Unless the first call was refused, a node may have chosen an engine, or may keep the request in the queue.
            if began is not None or not isinstance(error, RefusedError):
                self._progress.cancel(ticket)
            raise
        if response.HasField("engine"):
            self._ticket = ticket
            self._progress.open(ticket, self, node)
        return response

    async def _ask_again(self, node: Target, known: Model) -> tuple[pb.ChooseResponse, Target, Model]:
        """Continues a waiting request by its id. Sends it whole if the node lacks it, or if its time is up."""
        if self._progress.is_closed:
            raise UnavailableError("the client was closed while the request waited")
        timeout_s = self._cluster.config.lookup_timeout
        if self.waited < self._max_wait_s:
            poll = pb.ChooseRequest(tenant_id=self._call.tenant_id, waiting_request_id=self._call.request_id)
            with contextlib.suppress(RefusedError):
                response, node = await self._send(poll, timeout_s, node)
                if response.reason != _UNKNOWN_REQUEST:
                    if not response.retry_after_ms:
                        self._choices.learn(self._call, response, node, known)
                    return response, node, known
        return await self._send_whole(timeout_s)

    async def _send_whole(self, timeout_s: float) -> tuple[pb.ChooseResponse, Target, Model]:
        """Returns the answer, its node, and the engines whose version the call has sent."""
        call, known = self._call, self._choices.known_model(self._call, self._guessed_model)
        call.known_engines_version = known.version
        call.max_wait_ms, call.waited_ms = _milliseconds(self._max_wait_s), _milliseconds(self.waited)
        response, node = await self._send(call, timeout_s, known.preferred_node)
        self._choices.learn(call, response, node, known)
        return response, node, known

    async def _send(self, call: pb.ChooseRequest, timeout_s: float, preferred: Target | None) -> tuple[pb.ChooseResponse, Target]:
        attempts = self._cluster.config.attempts(_messages.CHOOSE.kind, timeout_s, preferred)
        try:
            return await self._cluster.call_any_node(_messages.CHOOSE, call, attempts)
        finally:
            self._has_met_overload = attempts.has_met_overload

    def _is_body_too_large(self) -> bool:
        cause = self.error.__cause__ if self.error else None
        is_refused = isinstance(cause, grpc.RpcError) and cause.code() is grpc.StatusCode.OUT_OF_RANGE
        return self._body_bytes > (0 if is_refused else _MAX_BODY_BYTES)

    def _is_open(self) -> bool:
        return self._ticket is not None or self._in_flight is not None

    def _use(self, engine: Engine) -> None:
        self.engine, self.url, self.headers = engine.replica_id, engine.url, dict(engine.headers)

    def _end(self, event: pb.Progress.Event, status: int = 0) -> None:
        if event == pb.Progress.COMPLETED and self._is_open():
            self._failures.record_success()
        ticket, self._ticket = self._ticket, None
        in_flight, self._in_flight = self._in_flight, None
        if ticket is not None:
            self._report(ticket, self._event(event, status))
        if in_flight is not None:
            in_flight.finish()

    def _event(self, event: pb.Progress.Event, status: int = 0) -> pb.Progress:
        prompt, cached, output = self._usage
        return pb.Progress(
            event=event, status=status, response_id=self.response_id, prompt_tokens=prompt, cached_tokens=cached, output_tokens=output
        )

    def _report(self, ticket: Ticket, progress: pb.Progress) -> None:
        progress.request_id = ticket.request_id
        self._progress.report(ticket, progress)


def _milliseconds(seconds: float) -> int:
    return int(min(max(seconds * 1000, 0), 2**32 - 1))
