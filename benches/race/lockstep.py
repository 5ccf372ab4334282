"""Runs unchanged programs in virtual time: the clock advances only while their threads and this event loop all wait.

A busy machine then makes a run longer without changing its result. Computing takes no time, so a run says nothing about
overhead. Needs Linux, a C compiler, and programs that are linked to glibc dynamically.
"""

import asyncio
import ctypes
import os
import selectors
import subprocess
import time
from pathlib import Path

TICK_NS = 25_000_000
# After this many polls, the loop sleeps between polls.
BUSY_POLLS = 20
POLL_SECONDS = 0.002


class Clock(selectors.EpollSelector):
    """A selector that advances the shared clock instead of waiting."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        library, memory = folder / "lockstep.so", folder / "clock"
        subprocess.run(["cc", "-std=gnu23", "-O2", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c")], check=True)
        memory.touch()
        self.environment = {"LD_PRELOAD": str(library), "LOCKSTEP": str(memory)}
        self.now_ns = time.monotonic_ns()
        self.preloaded = ctypes.CDLL(str(library))
        self.preloaded.advance.restype = ctypes.c_long
        self.preloaded.advance.argtypes = self.preloaded.watch.argtypes = [ctypes.c_long, ctypes.c_long]
        self.preloaded.attach(bytes(memory), ctypes.c_long(self.now_ns), ctypes.c_long(time.time_ns()))

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0:
            return super().select(0)
        polls = 0
        while True:
            polls += 1
            os.sched_yield()
            # This is much cheaper than reading the state of every thread.
            if events := super().select(0):
                return events
            is_quiet = self.preloaded.is_quiet()
            if events := super().select(0 if is_quiet or polls < BUSY_POLLS else POLL_SECONDS):
                return events
            if is_quiet:
                self.now_ns = self.preloaded.advance(self.now_ns + int((timeout or 1) * 1e9), TICK_NS)
                return []


class Loop(asyncio.SelectorEventLoop):
    """Start each program with the variables of `clock.environment`, and then call `watch`."""

    def __init__(self, folder: Path) -> None:
        # The programs inherit the core, so that they run when this process yields.
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, [cores[os.getpid() % len(cores)]])
        self.clock = Clock(folder)
        super().__init__(self.clock)

    def time(self) -> float:
        return self.clock.now_ns / 1e9

    def watch(self, pid: int) -> None:
        """Makes the clock wait for the present threads of a process."""
        for thread in map(int, os.listdir(f"/proc/{pid}/task")):
            if thread != os.getpid():
                self.clock.preloaded.watch(pid, thread)
