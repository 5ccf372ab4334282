"""Runs SGLang's server without its compiled kernels. The arguments are those of `sglang.launch_server`."""

import multiprocessing
import runpy
import sys
import types
from importlib.machinery import ModuleSpec


def missing_kernel(name: str):
    """Returns a function that fails. SGLang imports its kernels even where it only calls torch."""
    if name.startswith("__"):
        raise AttributeError(name)

    def fail(*_arguments, **_keywords):
        raise NotImplementedError(f"sgl_kernel.{name} isn't installed")

    return fail


kernels = types.ModuleType("sgl_kernel")
kernels.__spec__ = ModuleSpec("sgl_kernel", None)
kernels.__getattr__ = missing_kernel
sys.modules["sgl_kernel"] = kernels

# Forked processes inherit that module, and start in half the time.
multiprocessing.set_start_method("fork")
multiprocessing.set_start_method = lambda *_arguments, **_keywords: None
runpy.run_module("sglang.launch_server", run_name="__main__")
