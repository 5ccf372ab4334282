//! The routes of llama.cpp's server besides the common APIs.

use crate::profile::{NativePath, Purpose};

/// See [`crate::Profile::native_paths`].
pub(super) const NATIVE: &[NativePath] = &[
    ("/chat/completions", Purpose::Chat),
    ("/responses", Purpose::Chat),
    ("/completion", Purpose::Completion),
    ("/completions", Purpose::Completion),
    ("/audio/transcriptions", Purpose::OtherInference),
    ("/embedding", Purpose::OtherInference),
    ("/embeddings", Purpose::OtherInference),
    ("/infill", Purpose::OtherInference),
    ("/reranking", Purpose::OtherInference),
    ("/v1/reranking", Purpose::OtherInference),
    ("/apply-template", Purpose::Query),
    ("/models", Purpose::ModelList),
    ("", Purpose::Page),
    ("/bundle.css", Purpose::Page),
    ("/bundle.js", Purpose::Page),
    ("/index.html", Purpose::Page),
    ("/lora-adapters", Purpose::Page),
    ("/props", Purpose::Page),
    ("/v1/health", Purpose::Page),
];

/// See [`crate::Profile::admin_paths`].
pub(super) const ADMIN: &[&str] = &[
    "/cors-proxy",
    "/lora-adapters",
    "/models/load",
    "/models/unload",
    "/predict",
    "/props",
    "/slots",
    "/slots/*",
    "/tools",
];
