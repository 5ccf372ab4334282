//! The methods of the gRPC port.

use crate::metrics::connections::CallKind;
use prefixd_proto::node::call_outcomes::Kind as ResultKind;

/// The services whose calls belong to a tenant.
const TENANT_SERVICES: [&str; 3] =
    ["/inferencecache.v1alpha1.InferenceCache", "/prefixd.engine.v1.EngineReports", "/prefixd.gateway.v1.Gateway"];

/// The method of a call. `Health` and `Reflection` each stand for all methods of their service.
///
/// The variants are parsed from the names in the protobuf files. Each method of [`TENANT_SERVICES`] needs a variant,
/// because the token of an `Unknown` call isn't read.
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
    Choose,
    ReportProgress,
    #[strum(disabled)]
    Health,
    #[strum(disabled)]
    Reflection,
    Unknown,
}

impl Method {
    /// Returns the method of a request with this path.
    pub(super) fn of(path: &str) -> Self {
        match path.rsplit_once('/') {
            Some((service, name)) if TENANT_SERVICES.contains(&service) => name.parse().unwrap_or(Self::Unknown),
            Some(("/grpc.health.v1.Health", _)) => Self::Health,
            // The reflection service has two versions.
            Some((_, "ServerReflectionInfo")) => Self::Reflection,
            _ => Self::Unknown,
        }
    }

    /// True if the caller needs a token on a node with tokens.
    pub(super) fn needs_token(self) -> bool {
        !matches!(self, Self::Health | Self::Reflection | Self::Unknown)
    }

    /// True if a call gets a span. Background calls of sidecars and gateways aren't traced.
    pub(super) fn is_traced(self) -> bool {
        self.needs_token() && !matches!(self, Self::Heartbeat | Self::FindAncestors | Self::ReportProgress)
    }

    /// The label in the metric of results; `None` for the services that need no token.
    pub(super) fn result_kind(self) -> Option<ResultKind> {
        match self {
            Self::LookupRoute | Self::LookupPDRoute | Self::Choose => Some(ResultKind::Lookup),
            Self::ReportCacheState | Self::PublishEvent | Self::Register | Self::Report => Some(ResultKind::Report),
            Self::Heartbeat => Some(ResultKind::Heartbeat),
            Self::RenderTemplate
            | Self::GetCacheState
            | Self::StreamCacheEvents
            | Self::StreamMetrics
            | Self::FindAncestors
            | Self::ReportProgress => Some(ResultKind::Other),
            Self::Health | Self::Reflection | Self::Unknown => None,
        }
    }

    /// The label in the metrics of running, shed and late calls. Only two methods have a label of their own.
    pub(super) fn kind(self) -> CallKind {
        match self {
            Self::LookupRoute => CallKind::Lookup,
            Self::ReportCacheState => CallKind::IngestStream,
            _ => CallKind::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_another_service_is_no_method() {
        assert_eq!(Method::of("/inferencecache.v1alpha1.InferenceCache/Health"), Method::Unknown);
        assert_eq!(Method::of("/grpc.health.v1.Health/Check"), Method::Health);
    }
}
