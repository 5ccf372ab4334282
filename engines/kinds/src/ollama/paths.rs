//! The routes of Ollama besides the common APIs.

use crate::profile::{NativePath, Purpose};

/// See [`crate::Profile::native_paths`].
pub(super) const NATIVE: &[NativePath] = &[
    ("/api/chat", Purpose::Chat),
    ("/api/generate", Purpose::Completion),
    ("/api/embed", Purpose::OtherInference),
    ("/api/embeddings", Purpose::OtherInference),
    ("/api/show", Purpose::Query),
    ("/api/ps", Purpose::ModelList),
    ("/api/tags", Purpose::ModelList),
    ("", Purpose::Page),
    ("/api/status", Purpose::Page),
    ("/api/version", Purpose::Page),
];

/// See [`crate::Profile::admin_paths`].
pub(super) const ADMIN: &[&str] = &[
    "/api/blobs/*",
    "/api/copy",
    "/api/create",
    "/api/delete",
    "/api/experimental/*",
    "/api/me",
    "/api/pull",
    "/api/push",
    "/api/signout",
    "/api/user/**",
];
