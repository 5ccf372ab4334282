"""Client of prefixd, the index of which inference engine has the beginning of a prompt in its KV cache.

`Transport` routes the requests of httpx and of the SDKs that use it, `Client.choose` names the engine for any other HTTP client, and
engines report with `Client.report_engine`.
`AsyncClient` has the same methods as `Client` for asyncio.
"""

from prefixd._async_client import AsyncClient
from prefixd._async_request import AsyncChosenRequest
from prefixd._async_route_client import AsyncRouteClient
from prefixd._async_streams import AsyncSubscription
from prefixd._async_transport import AsyncTransport
from prefixd._chooser import EngineChooser, InFlightRequest
from prefixd._client import Client
from prefixd._exchange_rules import ChooseOptions
from prefixd._reporter import AsyncEngineReporter, EngineReporter
from prefixd._request import ChosenRequest
from prefixd._route_client import RouteClient
from prefixd._streams import Subscription
from prefixd._transport import Transport
from prefixd.errors import NoEngineError, PrefixdError, RefusedError, ReplacedError, UnavailableError
from prefixd.fingerprint import block_hashes
from prefixd.results import (
    CacheEvent,
    CacheState,
    CacheTier,
    Engine,
    EngineChoice,
    EventType,
    Media,
    Metric,
    Position,
    RegisteredReplica,
    ReplicaScore,
    ReplicaState,
    ReplicaStats,
    Role,
    Route,
)

__version__ = "0.1.0"

__all__ = [
    "AsyncChosenRequest",
    "AsyncClient",
    "AsyncEngineReporter",
    "AsyncRouteClient",
    "AsyncSubscription",
    "AsyncTransport",
    "CacheEvent",
    "CacheState",
    "CacheTier",
    "ChooseOptions",
    "ChosenRequest",
    "Client",
    "Engine",
    "EngineChoice",
    "EngineChooser",
    "EngineReporter",
    "EventType",
    "InFlightRequest",
    "Media",
    "Metric",
    "NoEngineError",
    "Position",
    "PrefixdError",
    "RefusedError",
    "RegisteredReplica",
    "ReplacedError",
    "ReplicaScore",
    "ReplicaState",
    "ReplicaStats",
    "Role",
    "Route",
    "RouteClient",
    "Subscription",
    "Transport",
    "UnavailableError",
    "block_hashes",
]
