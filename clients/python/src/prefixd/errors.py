"""Errors of the client."""


class PrefixdError(Exception):
    """Base class of all errors of failed calls."""


class UnavailableError(PrefixdError):
    """No node answered before the deadline. The same call may succeed later.

    A report that failed in this way may have been applied.
    """


class RefusedError(PrefixdError):
    """A node rejected the call, and other nodes would reject it too."""


class ReplacedError(PrefixdError):
    """Another process has registered the same replica."""


class NoEngineError(PrefixdError):
    """An `EngineChooser` has no engines, or all of them are excluded."""
