from prefixd._proto import inferencecache_pb2 as _inferencecache_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RegisterRequest(_message.Message):
    __slots__ = ("tenant_id", "model_id", "replica", "new_cache", "registration_id")
    TENANT_ID_FIELD_NUMBER: _ClassVar[int]
    MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    NEW_CACHE_FIELD_NUMBER: _ClassVar[int]
    REGISTRATION_ID_FIELD_NUMBER: _ClassVar[int]
    tenant_id: str
    model_id: str
    replica: _inferencecache_pb2.RegisteredReplica
    new_cache: bool
    registration_id: int
    def __init__(self, tenant_id: _Optional[str] = ..., model_id: _Optional[str] = ..., replica: _Optional[_Union[_inferencecache_pb2.RegisteredReplica, _Mapping[str, object]]] = ..., new_cache: _Optional[bool] = ..., registration_id: _Optional[int] = ...) -> None: ...

class RegisterResponse(_message.Message):
    __slots__ = ("epoch", "period", "conflict")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PERIOD_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    period: int
    conflict: str
    def __init__(self, epoch: _Optional[int] = ..., period: _Optional[int] = ..., conflict: _Optional[str] = ...) -> None: ...

class ReportRequest(_message.Message):
    __slots__ = ("epoch", "sequence", "cleared", "removed", "update", "leaving", "period")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    CLEARED_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    UPDATE_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    PERIOD_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    sequence: int
    cleared: bool
    removed: _containers.RepeatedCompositeFieldContainer[RemovedPrefixes]
    update: _inferencecache_pb2.CacheStateUpdate
    leaving: bool
    period: int
    def __init__(self, epoch: _Optional[int] = ..., sequence: _Optional[int] = ..., cleared: _Optional[bool] = ..., removed: _Optional[_Iterable[_Union[RemovedPrefixes, _Mapping[str, object]]]] = ..., update: _Optional[_Union[_inferencecache_pb2.CacheStateUpdate, _Mapping[str, object]]] = ..., leaving: _Optional[bool] = ..., period: _Optional[int] = ...) -> None: ...

class RemovedPrefixes(_message.Message):
    __slots__ = ("adapter_id", "prefix_hashes")
    ADAPTER_ID_FIELD_NUMBER: _ClassVar[int]
    PREFIX_HASHES_FIELD_NUMBER: _ClassVar[int]
    adapter_id: str
    prefix_hashes: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, adapter_id: _Optional[str] = ..., prefix_hashes: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ReportResponse(_message.Message):
    __slots__ = ("result", "period", "entries")
    class Result(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        RESULT_UNSPECIFIED: _ClassVar[ReportResponse.Result]
        ACCEPTED: _ClassVar[ReportResponse.Result]
        REPLACED: _ClassVar[ReportResponse.Result]
        NOT_REGISTERED: _ClassVar[ReportResponse.Result]
    RESULT_UNSPECIFIED: ReportResponse.Result
    ACCEPTED: ReportResponse.Result
    REPLACED: ReportResponse.Result
    NOT_REGISTERED: ReportResponse.Result
    RESULT_FIELD_NUMBER: _ClassVar[int]
    PERIOD_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    result: ReportResponse.Result
    period: int
    entries: int
    def __init__(self, result: _Optional[_Union[ReportResponse.Result, str]] = ..., period: _Optional[int] = ..., entries: _Optional[int] = ...) -> None: ...

class HeartbeatRequest(_message.Message):
    __slots__ = ("tenant_id", "model_id", "replica_id", "epoch", "stats", "report_delay_ms", "cache_incomplete", "needs_lookups", "stored_blocks", "unplaced_blocks", "ranks", "first_rank", "counters", "ignores_resume_points", "other_model_names", "reading", "context_tokens")
    TENANT_ID_FIELD_NUMBER: _ClassVar[int]
    MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    STATS_FIELD_NUMBER: _ClassVar[int]
    REPORT_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    CACHE_INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    NEEDS_LOOKUPS_FIELD_NUMBER: _ClassVar[int]
    STORED_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    UNPLACED_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    FIRST_RANK_FIELD_NUMBER: _ClassVar[int]
    COUNTERS_FIELD_NUMBER: _ClassVar[int]
    IGNORES_RESUME_POINTS_FIELD_NUMBER: _ClassVar[int]
    OTHER_MODEL_NAMES_FIELD_NUMBER: _ClassVar[int]
    READING_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    tenant_id: str
    model_id: str
    replica_id: str
    epoch: int
    stats: _inferencecache_pb2.ReplicaStats
    report_delay_ms: int
    cache_incomplete: bool
    needs_lookups: bool
    stored_blocks: int
    unplaced_blocks: int
    ranks: int
    first_rank: int
    counters: CacheCounters
    ignores_resume_points: bool
    other_model_names: _containers.RepeatedScalarFieldContainer[str]
    reading: EngineReading
    context_tokens: int
    def __init__(self, tenant_id: _Optional[str] = ..., model_id: _Optional[str] = ..., replica_id: _Optional[str] = ..., epoch: _Optional[int] = ..., stats: _Optional[_Union[_inferencecache_pb2.ReplicaStats, _Mapping[str, object]]] = ..., report_delay_ms: _Optional[int] = ..., cache_incomplete: _Optional[bool] = ..., needs_lookups: _Optional[bool] = ..., stored_blocks: _Optional[int] = ..., unplaced_blocks: _Optional[int] = ..., ranks: _Optional[int] = ..., first_rank: _Optional[int] = ..., counters: _Optional[_Union[CacheCounters, _Mapping[str, object]]] = ..., ignores_resume_points: _Optional[bool] = ..., other_model_names: _Optional[_Iterable[str]] = ..., reading: _Optional[_Union[EngineReading, _Mapping[str, object]]] = ..., context_tokens: _Optional[int] = ...) -> None: ...

class EngineReading(_message.Message):
    __slots__ = ("number", "age_ms", "health", "uptime_ms", "ranks")
    class Health(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        READY: _ClassVar[EngineReading.Health]
        UNREACHABLE: _ClassVar[EngineReading.Health]
        HANGING: _ClassVar[EngineReading.Health]
        UNHEALTHY: _ClassVar[EngineReading.Health]
        ASLEEP: _ClassVar[EngineReading.Health]
        PAUSED: _ClassVar[EngineReading.Health]
    READY: EngineReading.Health
    UNREACHABLE: EngineReading.Health
    HANGING: EngineReading.Health
    UNHEALTHY: EngineReading.Health
    ASLEEP: EngineReading.Health
    PAUSED: EngineReading.Health
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    HEALTH_FIELD_NUMBER: _ClassVar[int]
    UPTIME_MS_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    number: int
    age_ms: int
    health: EngineReading.Health
    uptime_ms: int
    ranks: _containers.RepeatedCompositeFieldContainer[RankReading]
    def __init__(self, number: _Optional[int] = ..., age_ms: _Optional[int] = ..., health: _Optional[_Union[EngineReading.Health, str]] = ..., uptime_ms: _Optional[int] = ..., ranks: _Optional[_Iterable[_Union[RankReading, _Mapping[str, object]]]] = ...) -> None: ...

class RankReading(_message.Message):
    __slots__ = ("rank", "running_requests", "waiting_requests", "blocked_requests", "waits_for_decoders", "kv_usage", "kv_capacity_tokens", "max_running_requests", "max_running_adapters", "hit_rate", "queried_tokens", "hit_tokens", "second_tier_hit_tokens", "computed_tokens", "generated_tokens", "steps", "work_counter", "work_marker")
    RANK_FIELD_NUMBER: _ClassVar[int]
    RUNNING_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    WAITING_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_DECODERS_FIELD_NUMBER: _ClassVar[int]
    KV_USAGE_FIELD_NUMBER: _ClassVar[int]
    KV_CAPACITY_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MAX_RUNNING_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    MAX_RUNNING_ADAPTERS_FIELD_NUMBER: _ClassVar[int]
    HIT_RATE_FIELD_NUMBER: _ClassVar[int]
    QUERIED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    HIT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    SECOND_TIER_HIT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    COMPUTED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    GENERATED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    WORK_COUNTER_FIELD_NUMBER: _ClassVar[int]
    WORK_MARKER_FIELD_NUMBER: _ClassVar[int]
    rank: int
    running_requests: int
    waiting_requests: int
    blocked_requests: int
    waits_for_decoders: bool
    kv_usage: float
    kv_capacity_tokens: int
    max_running_requests: int
    max_running_adapters: int
    hit_rate: float
    queried_tokens: int
    hit_tokens: int
    second_tier_hit_tokens: int
    computed_tokens: int
    generated_tokens: int
    steps: int
    work_counter: int
    work_marker: int
    def __init__(self, rank: _Optional[int] = ..., running_requests: _Optional[int] = ..., waiting_requests: _Optional[int] = ..., blocked_requests: _Optional[int] = ..., waits_for_decoders: _Optional[bool] = ..., kv_usage: _Optional[float] = ..., kv_capacity_tokens: _Optional[int] = ..., max_running_requests: _Optional[int] = ..., max_running_adapters: _Optional[int] = ..., hit_rate: _Optional[float] = ..., queried_tokens: _Optional[int] = ..., hit_tokens: _Optional[int] = ..., second_tier_hit_tokens: _Optional[int] = ..., computed_tokens: _Optional[int] = ..., generated_tokens: _Optional[int] = ..., steps: _Optional[int] = ..., work_counter: _Optional[int] = ..., work_marker: _Optional[int] = ...) -> None: ...

class CacheCounters(_message.Message):
    __slots__ = ("queried_tokens", "found_tokens", "unreported_tokens", "age_ms", "producer_age_ms")
    QUERIED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    FOUND_TOKENS_FIELD_NUMBER: _ClassVar[int]
    UNREPORTED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    queried_tokens: int
    found_tokens: int
    unreported_tokens: int
    age_ms: int
    producer_age_ms: int
    def __init__(self, queried_tokens: _Optional[int] = ..., found_tokens: _Optional[int] = ..., unreported_tokens: _Optional[int] = ..., age_ms: _Optional[int] = ..., producer_age_ms: _Optional[int] = ...) -> None: ...

class HeartbeatResponse(_message.Message):
    __slots__ = ("needs_report", "period")
    NEEDS_REPORT_FIELD_NUMBER: _ClassVar[int]
    PERIOD_FIELD_NUMBER: _ClassVar[int]
    needs_report: bool
    period: int
    def __init__(self, needs_report: _Optional[bool] = ..., period: _Optional[int] = ...) -> None: ...

class FindAncestorsRequest(_message.Message):
    __slots__ = ("tenant_id", "model_id", "replica_id", "orphans")
    TENANT_ID_FIELD_NUMBER: _ClassVar[int]
    MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    ORPHANS_FIELD_NUMBER: _ClassVar[int]
    tenant_id: str
    model_id: str
    replica_id: str
    orphans: _containers.RepeatedCompositeFieldContainer[Orphan]
    def __init__(self, tenant_id: _Optional[str] = ..., model_id: _Optional[str] = ..., replica_id: _Optional[str] = ..., orphans: _Optional[_Iterable[_Union[Orphan, _Mapping[str, object]]]] = ...) -> None: ...

class Orphan(_message.Message):
    __slots__ = ("adapter_id", "content_hashes")
    ADAPTER_ID_FIELD_NUMBER: _ClassVar[int]
    CONTENT_HASHES_FIELD_NUMBER: _ClassVar[int]
    adapter_id: str
    content_hashes: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, adapter_id: _Optional[str] = ..., content_hashes: _Optional[_Iterable[int]] = ...) -> None: ...

class FindAncestorsResponse(_message.Message):
    __slots__ = ("ancestors",)
    ANCESTORS_FIELD_NUMBER: _ClassVar[int]
    ancestors: _containers.RepeatedCompositeFieldContainer[Ancestors]
    def __init__(self, ancestors: _Optional[_Iterable[_Union[Ancestors, _Mapping[str, object]]]] = ...) -> None: ...

class Ancestors(_message.Message):
    __slots__ = ("prefix_hashes", "ambiguous")
    PREFIX_HASHES_FIELD_NUMBER: _ClassVar[int]
    AMBIGUOUS_FIELD_NUMBER: _ClassVar[int]
    prefix_hashes: _containers.RepeatedScalarFieldContainer[int]
    ambiguous: bool
    def __init__(self, prefix_hashes: _Optional[_Iterable[int]] = ..., ambiguous: _Optional[bool] = ...) -> None: ...
