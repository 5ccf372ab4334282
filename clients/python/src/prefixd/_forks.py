"""Tells objects that their process is the child of a fork, which has none of its parent's threads."""

import os
import weakref
from typing import Protocol


class _Watcher(Protocol):
    def _after_fork(self) -> None:
        """Runs in the child before any other code. A lost thread may hold any lock."""


_watchers: weakref.WeakSet[_Watcher] = weakref.WeakSet()
_parent_state: list[dict[str, object]] = []
"""What the watchers had at the fork. It is never freed, because gRPC would then wait for the lost threads."""


def watch(watcher: _Watcher) -> None:
    """Calls an object after each fork, as long as it lives."""
    _watchers.add(watcher)


def _notify() -> None:
    for watcher in list(_watchers):
        _parent_state.append(dict(vars(watcher)))
        watcher._after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_notify)
