"""Lets a coroutine that returns a context manager be used with `await`, and also with `async with` alone."""

import functools
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any


class AwaitableContext[Context: AbstractAsyncContextManager[Any]]:
    """A call that hasn't begun."""

    def __init__(self, coroutine: Coroutine[Any, Any, Context]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, Context]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> Context:
        self._context = await self._coroutine
        return self._context

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self._context.__aexit__(kind, error, trace)


def awaitable_context[**Arguments, Context: AbstractAsyncContextManager[Any]](
    function: Callable[Arguments, Coroutine[Any, Any, Context]],
) -> Callable[Arguments, AwaitableContext[Context]]:
    """Decorates a coroutine function. `generate.py` removes the decorator."""

    @functools.wraps(function)
    def start(*arguments: Arguments.args, **keywords: Arguments.kwargs) -> AwaitableContext[Context]:
        return AwaitableContext(function(*arguments, **keywords))

    return start
