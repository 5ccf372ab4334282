"""Keeps the garbage collector from calling the client. It can interrupt a thread that holds one of the client's locks."""

import _thread
import gc
import threading
from collections.abc import Callable

_collection = threading.local()


def run_outside_collection(work: Callable[[], None]) -> None:
    """Runs a function at once, or in a new thread if the caller is a finalizer, such as that of an abandoned stream."""
    if getattr(_collection, "phase", "") == "start":
        # Unlike `threading.Thread`, this takes no lock.
        _thread.start_new_thread(work, ())
    else:
        work()


gc.callbacks.append(lambda phase, _: setattr(_collection, "phase", phase))
