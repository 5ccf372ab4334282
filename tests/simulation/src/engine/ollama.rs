//! The pages that a node reads of Ollama. They show neither the load nor the number of slots.

use super::Engine;
use axum::Json;
use axum::extract::State;
use axum::routing::get;
use serde_json::{Value, json};
use std::sync::Arc;

/// The value of `owned_by` in the list of models, by which a node recognizes Ollama.
pub(super) const OWNER: &str = "library";

pub(super) fn pages() -> axum::Router<Arc<Engine>> {
    axum::Router::new()
        .route("/api/version", get(async || Json(json!({"version": "0.24.0"}))))
        .route("/api/ps", get(loaded_models))
}

async fn loaded_models(State(engine): State<Arc<Engine>>) -> Json<Value> {
    Json(json!({"models": [{"name": engine.base.config.model}]}))
}
