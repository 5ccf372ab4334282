//! The methods of the gRPC port.

use crate::metrics::connections::CallKind;
use prefixd_proto::node::call_outcomes::Kind;

/// The services whose calls belong to a tenant.
const TENANT_SERVICES: [&str; 2] = ["/inferencecache.v1alpha1.InferenceCache", "/prefixd.engine.v1.EngineReports"];

/// The method of a call. `Health` and `Reflection` each stand for all methods of their service.
#[derive(Copy, Clone, Debug, PartialEq, Eq, strum::EnumString)]
pub(super) enum Method {
    LookupRoute,
    LookupPDRoute,
    RenderTemplate,
    GetCacheState,
    ReportCacheState,
    PublishEvent,
    StreamCacheEvents,
    StreamMetrics,
    Register,
    Report,
    Heartbeat,
    FindAncestors,
    Health,
    Reflection,
    Unknown,
}

impl Method {
    /// Returns the method of a request with this path.
    pub(super) fn of(path: &str) -> Self {
        match path.rsplit_once('/') {
            Some((service, name)) if TENANT_SERVICES.contains(&service) => name.parse().unwrap_or(Self::Unknown),
            Some(("/grpc.health.v1.Health", _)) => Self::Health,
            Some((_, "ServerReflectionInfo")) => Self::Reflection,
            _ => Self::Unknown,
        }
    }

    /// True if the caller needs a token on a node with tokens.
    pub(super) fn needs_token(self) -> bool {
        !matches!(self, Self::Health | Self::Reflection | Self::Unknown)
    }

    /// True if a call gets a span. Background calls of sidecars aren't traced.
    pub(super) fn is_traced(self) -> bool {
        self.needs_token() && !matches!(self, Self::Heartbeat | Self::FindAncestors)
    }

    /// The label in the metric of results; `None` for the services that need no token.
    pub(super) fn result_kind(self) -> Option<Kind> {
        match self {
            Self::LookupRoute | Self::LookupPDRoute => Some(Kind::Lookup),
            Self::ReportCacheState | Self::PublishEvent | Self::Register | Self::Report => Some(Kind::Report),
            Self::Heartbeat => Some(Kind::Heartbeat),
            _ => self.needs_token().then_some(Kind::Other),
        }
    }

    /// The label in the metrics of running, shed and late calls.
    pub(super) fn kind(self) -> CallKind {
        match self {
            Self::LookupRoute => CallKind::Lookup,
            Self::ReportCacheState => CallKind::Stream,
            _ => CallKind::Other,
        }
    }
}
