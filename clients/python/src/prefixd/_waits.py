"""Runs the functions of callers, with a time limit for work that has none of its own."""

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Awaitable, Callable
from concurrent import futures

type WaitCallback = Callable[[float, str], object]
"""Gets the seconds for which a request has waited, and the reason. With asyncio, it may be a coroutine function."""


def start_thread[Result](work: Callable[[], Result]) -> futures.Future[Result]:
    """Starts blocking work in a thread of its own. In a pool, it could wait behind other work."""
    future: futures.Future[Result] = futures.Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=contextvars.copy_context().run, args=(run,), daemon=True).start()
    return future


def run_within[Result](limit_s: float, work: Callable[[], Result]) -> Result:
    """Returns the result of blocking work. After the limit, raises an error and lets the work end in the background."""
    return start_thread(work).result(limit_s)


async def async_run_within[Result](limit_s: float, work: Callable[[], Awaitable[Result]]) -> Result:
    """Returns the result of asynchronous work. After the limit, raises an error and cancels the work."""
    return await asyncio.wait_for(work(), limit_s)


def notify(callback: WaitCallback, waited_s: float, reason: str) -> None:
    """Tells a caller that its request waits."""
    callback(waited_s, reason)


async def async_notify(callback: WaitCallback, waited_s: float, reason: str) -> None:
    """Tells a caller that its request waits."""
    if inspect.isawaitable(result := callback(waited_s, reason)):
        await result
