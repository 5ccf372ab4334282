//! Check of gateways, which the binary provides.

use axum::http::HeaderMap;
use std::sync::Arc;
use tonic::Status;

/// The kind of credential in the Authorization header of an authorized call.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// A token of prefixd, which no engine may get.
    TenantToken,
    /// Anything else, or nothing.
    Other,
}

/// Checks whether the headers of a call allow it to use a tenant.
pub type Authorize = Arc<dyn Fn(&HeaderMap, &str) -> Result<Credential, Status> + Send + Sync>;
