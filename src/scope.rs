//! Flags for the tenant, model, hash scheme and adapter of a message.

use prefixd_proto::inferencecache::LookupRouteRequest;
use prefixd_server::config::parse;

/// Values for fields that JSON from standard input leaves out.
#[derive(Debug, Clone, clap::Args)]
pub struct Scope {
    /// Tenant ID [default: default]
    #[arg(long, value_name = "ID", value_parser = parse::trimmed)]
    tenant: Option<String>,
    /// Model name [default: default]
    #[arg(long, value_name = "ID", value_parser = parse::trimmed)]
    model: Option<String>,
    /// Hash scheme; hashes match only within the same scheme [default: vllm]
    #[arg(long, value_name = "NAME", value_parser = parse::trimmed)]
    scheme: Option<String>,
    /// LoRA adapter [default: the base model]
    #[arg(long, value_name = "ID", value_parser = parse::trimmed)]
    adapter: Option<String>,
}

impl Scope {
    /// Sets all empty names of a lookup.
    pub fn fill_lookup(&self, request: &mut LookupRouteRequest) {
        self.fill_tenant(&mut request.tenant_id);
        self.fill_model(&mut request.model_id);
        self.fill_scheme(&mut request.hash_scheme);
        self.fill_adapter(&mut request.adapter_id);
    }

    /// Sets the tenant, if it is empty, to the flag or its default.
    pub fn fill_tenant(&self, field: &mut String) {
        fill(field, self.tenant.as_deref(), "default");
    }

    /// Sets the model, if it is empty, to the flag or its default.
    pub fn fill_model(&self, field: &mut String) {
        fill(field, self.model.as_deref(), "default");
    }

    /// Sets the hash scheme, if it is empty, to the flag or its default.
    pub fn fill_scheme(&self, field: &mut String) {
        fill(field, self.scheme.as_deref(), "vllm");
    }

    /// Sets the adapter, if it is empty, to the flag.
    pub fn fill_adapter(&self, field: &mut String) {
        fill(field, self.adapter.as_deref(), "");
    }
}

fn fill(field: &mut String, flag: Option<&str>, default: &str) {
    if field.is_empty() {
        flag.unwrap_or(default).clone_into(field);
    }
}

#[cfg(test)]
mod tests {
    use super::fill;

    #[test]
    fn prefers_the_message_then_the_flag_then_the_default() {
        for (message, flag, expected) in
            [("a", Some("b"), "a"), ("", Some("b"), "b"), ("", None, "c"), ("", Some(""), "")]
        {
            let mut field = message.to_owned();
            fill(&mut field, flag, "c");
            assert_eq!(field, expected);
        }
    }
}
