from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ChooseRequest(_message.Message):
    __slots__ = ("tenant_id", "request_id", "path", "body", "token_ids", "model", "cache_salt", "excluded_engines", "allowed_engines", "pool", "known_engines_version", "max_wait_ms", "waiting_request_id", "waited_ms", "client", "weight", "priority", "session", "log_id", "traceparent", "failed_attempts", "elapsed_ms")
    TENANT_ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    PATH_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    TOKEN_IDS_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    CACHE_SALT_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_ENGINES_FIELD_NUMBER: _ClassVar[int]
    ALLOWED_ENGINES_FIELD_NUMBER: _ClassVar[int]
    POOL_FIELD_NUMBER: _ClassVar[int]
    KNOWN_ENGINES_VERSION_FIELD_NUMBER: _ClassVar[int]
    MAX_WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    WAITING_REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    WAITED_MS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    LOG_ID_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    FAILED_ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_MS_FIELD_NUMBER: _ClassVar[int]
    tenant_id: str
    request_id: int
    path: str
    body: bytes
    token_ids: _containers.RepeatedScalarFieldContainer[int]
    model: str
    cache_salt: str
    excluded_engines: _containers.RepeatedScalarFieldContainer[str]
    allowed_engines: _containers.RepeatedScalarFieldContainer[str]
    pool: str
    known_engines_version: int
    max_wait_ms: int
    waiting_request_id: int
    waited_ms: int
    client: str
    weight: int
    priority: int
    session: str
    log_id: str
    traceparent: str
    failed_attempts: _containers.RepeatedCompositeFieldContainer[FailedAttempt]
    elapsed_ms: int
    def __init__(self, tenant_id: _Optional[str] = ..., request_id: _Optional[int] = ..., path: _Optional[str] = ..., body: _Optional[bytes] = ..., token_ids: _Optional[_Iterable[int]] = ..., model: _Optional[str] = ..., cache_salt: _Optional[str] = ..., excluded_engines: _Optional[_Iterable[str]] = ..., allowed_engines: _Optional[_Iterable[str]] = ..., pool: _Optional[str] = ..., known_engines_version: _Optional[int] = ..., max_wait_ms: _Optional[int] = ..., waiting_request_id: _Optional[int] = ..., waited_ms: _Optional[int] = ..., client: _Optional[str] = ..., weight: _Optional[int] = ..., priority: _Optional[int] = ..., session: _Optional[str] = ..., log_id: _Optional[str] = ..., traceparent: _Optional[str] = ..., failed_attempts: _Optional[_Iterable[_Union[FailedAttempt, _Mapping[str, object]]]] = ..., elapsed_ms: _Optional[int] = ...) -> None: ...

class FailedAttempt(_message.Message):
    __slots__ = ("replica_id", "status")
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    replica_id: str
    status: int
    def __init__(self, replica_id: _Optional[str] = ..., status: _Optional[int] = ...) -> None: ...

class ChooseResponse(_message.Message):
    __slots__ = ("engine", "reason", "prompt_tokens", "cached_tokens", "is_exact", "engines_version", "engines", "prefer_this_node", "max_body_bytes", "retry_after_ms")
    ENGINE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    CACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    IS_EXACT_FIELD_NUMBER: _ClassVar[int]
    ENGINES_VERSION_FIELD_NUMBER: _ClassVar[int]
    ENGINES_FIELD_NUMBER: _ClassVar[int]
    PREFER_THIS_NODE_FIELD_NUMBER: _ClassVar[int]
    MAX_BODY_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    engine: Engine
    reason: str
    prompt_tokens: int
    cached_tokens: int
    is_exact: bool
    engines_version: int
    engines: _containers.RepeatedCompositeFieldContainer[Engine]
    prefer_this_node: bool
    max_body_bytes: int
    retry_after_ms: int
    def __init__(self, engine: _Optional[_Union[Engine, _Mapping[str, object]]] = ..., reason: _Optional[str] = ..., prompt_tokens: _Optional[int] = ..., cached_tokens: _Optional[int] = ..., is_exact: _Optional[bool] = ..., engines_version: _Optional[int] = ..., engines: _Optional[_Iterable[_Union[Engine, _Mapping[str, object]]]] = ..., prefer_this_node: _Optional[bool] = ..., max_body_bytes: _Optional[int] = ..., retry_after_ms: _Optional[int] = ...) -> None: ...

class Engine(_message.Message):
    __slots__ = ("replica_id", "url", "headers")
    class HeadersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    replica_id: str
    url: str
    headers: _containers.ScalarMap[str, str]
    def __init__(self, replica_id: _Optional[str] = ..., url: _Optional[str] = ..., headers: _Optional[_Mapping[str, str]] = ...) -> None: ...

class ReportProgressRequest(_message.Message):
    __slots__ = ("tenant_id", "progress")
    TENANT_ID_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    tenant_id: str
    progress: _containers.RepeatedCompositeFieldContainer[Progress]
    def __init__(self, tenant_id: _Optional[str] = ..., progress: _Optional[_Iterable[_Union[Progress, _Mapping[str, object]]]] = ...) -> None: ...

class ReportProgressResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Progress(_message.Message):
    __slots__ = ("request_id", "event", "status", "response_id", "prompt_tokens", "cached_tokens", "output_tokens", "is_retried")
    class Event(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        RUNNING: _ClassVar[Progress.Event]
        FIRST_TOKEN: _ClassVar[Progress.Event]
        COMPLETED: _ClassVar[Progress.Event]
        FAILED: _ClassVar[Progress.Event]
        CANCELLED: _ClassVar[Progress.Event]
    RUNNING: Progress.Event
    FIRST_TOKEN: Progress.Event
    COMPLETED: Progress.Event
    FAILED: Progress.Event
    CANCELLED: Progress.Event
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    EVENT_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_ID_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    CACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    IS_RETRIED_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    event: Progress.Event
    status: int
    response_id: str
    prompt_tokens: int
    cached_tokens: int
    output_tokens: int
    is_retried: bool
    def __init__(self, request_id: _Optional[int] = ..., event: _Optional[_Union[Progress.Event, str]] = ..., status: _Optional[int] = ..., response_id: _Optional[str] = ..., prompt_tokens: _Optional[int] = ..., cached_tokens: _Optional[int] = ..., output_tokens: _Optional[int] = ..., is_retried: _Optional[bool] = ...) -> None: ...
