//! RenderTemplate: renders the replicated prompt templates of tenants.

use crate::config::limits::MAX_PROMPT_BYTES;
use crate::grpc::GrpcContext;
use crate::metrics::texts::RenderResult;
use prefixd_index::template::TemplateId;
use prefixd_proto::inferencecache::{RenderTemplateRequest, RenderTemplateResponse};
use prefixd_tokenizer::{RenderedPrompt, render_prompt};
use sha2::{Digest, Sha256};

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
            Some(template) => {
                response.template_revision = template.revision.to_string();
                let rendered = match self.tokenizers.workers().admit(&template.id.tenant) {
                    Some(slot) => slot.run(move || render_prompt(&template.text, variables, MAX_PROMPT_BYTES)).await,
                    None => {
                        response.error = "the tenant has used up its share of tokenizations: retry later".into();
                        None
                    }
                };
                match rendered {
                    Some(Ok(prompt)) => {
                        response.stable_prefix_hash = stable_prefix_hash(&prompt).into();
                        response.rendered_prompt = prompt.text.into();
                        RenderResult::Ok
                    }
                    Some(Err(error)) => {
                        response.error = error.to_string();
                        RenderResult::Error
                    }
                    None => RenderResult::Error,
                }
            }
        };
        self.metrics.texts.record_rendering(result);
        response.reason_code = result.as_str().into();
        response
    }
}

/// SHA-256 of the part that is the same for all variables; empty if there is none.
fn stable_prefix_hash(prompt: &RenderedPrompt) -> Vec<u8> {
    match prompt.text.as_bytes().get(..prompt.stable_bytes) {
        Some([]) | None => Vec::new(),
        Some(prefix) => Sha256::digest(prefix).to_vec(),
    }
}
