//! RenderTemplate: renders the replicated prompt templates of tenants.

use crate::config::limits::MAX_PROMPT_BYTES;
use crate::grpc::GrpcContext;
use crate::metrics::texts::RenderResult;
use prefixd_index::template::{Template, TemplateId};
use prefixd_proto::inferencecache::{RenderTemplateRequest, RenderTemplateResponse};
use prefixd_tokenizer::{RenderedPrompt, render_prompt};
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::sync::Arc;

impl GrpcContext {
    /// Renders a template with the variables of a request.
    pub(super) async fn render_template(&self, request: RenderTemplateRequest) -> RenderTemplateResponse {
        let RenderTemplateRequest { template_ref, variables, tenant_id } = request;
        let id = TemplateId { tenant: tenant_id, name: template_ref };
        let template = self.node.view().template(&id);
        let mut response =
            RenderTemplateResponse { tenant_namespace: id.tenant.into_bytes().into(), ..Default::default() };
        let result = match template {
            None => RenderResult::NotFound,
            Some(template) => self.render_into(&mut response, template, variables).await,
        };
        self.metrics.texts.record_rendering(result);
        response.reason_code = result.as_str().into();
        response
    }

    /// Renders a template on a tokenizer thread, and writes the prompt or the error to `response`.
    async fn render_into(
        &self,
        response: &mut RenderTemplateResponse,
        template: Arc<Template>,
        variables: HashMap<String, String>,
    ) -> RenderResult {
        response.template_revision = template.revision.to_string();
        let Some(slot) = self.tokenizers.workers().admit(&template.id.tenant) else {
            response.error = "the tenant has used up its share of tokenizations: retry later".into();
            return RenderResult::Error;
        };
        match slot.run(move || render_prompt(&template.text, variables, MAX_PROMPT_BYTES)).await {
            Some(Ok(prompt)) => {
                response.stable_prefix_hash = stable_prefix_hash(&prompt).into();
                response.rendered_prompt = prompt.text.into();
                RenderResult::Ok
            }
            Some(Err(error)) => {
                response.error = error.to_string();
                RenderResult::Error
            }
            // The rendering panicked, which the panic hook has logged.
            None => RenderResult::Error,
        }
    }
}

/// Returns the SHA-256 of the prompt's prefix that no variable affects; empty if there is no such prefix.
fn stable_prefix_hash(prompt: &RenderedPrompt) -> Vec<u8> {
    match prompt.text.as_bytes().get(..prompt.stable_bytes) {
        Some([]) | None => Vec::new(),
        Some(prefix) => Sha256::digest(prefix).to_vec(),
    }
}
