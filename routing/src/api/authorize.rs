//! Check of callers, which the binary provides.

use axum::http::HeaderMap;
use std::sync::Arc;
use tonic::Status;

/// Checks whether the headers of a call allow it to use a tenant.
pub type Authorize = Arc<dyn Fn(&HeaderMap, &str) -> Result<(), Status> + Send + Sync>;
