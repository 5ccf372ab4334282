//! `prefixd ctl template`: sets, lists and removes the prompt templates that RenderTemplate renders.

use crate::commands::ctl::{Args, input_file};
use crate::table;
use anyhow::{Context, Result};
use clap::Subcommand;
use prefixd_index::limits::MAX_TEMPLATE_BYTES;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{ChangeTemplateRequest, ListTemplatesRequest, Template};
use prefixd_tokenizer::check_prompt_template;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tonic::transport::Channel;

/// Maximum size of a received list.
const MAX_RESPONSE_BYTES: usize = 128 << 20;

/// Subcommands of `prefixd ctl template`.
#[derive(Debug, Subcommand)]
pub(super) enum TemplateCommand {
    /// Add a template, or replace its text
    Set {
        /// Name of the template
        name: String,
        /// Tenant whose requests can use the template
        #[arg(long, value_name = "NAME")]
        tenant: String,
        /// File with the Jinja template, or - for standard input
        file: PathBuf,
    },
    /// List the templates
    List {
        /// List only the templates of this tenant
        #[arg(long, value_name = "NAME")]
        tenant: Option<String>,
    },
    /// Remove a template
    Remove {
        /// Name of the template
        name: String,
        /// Tenant of the template
        #[arg(long, value_name = "NAME")]
        tenant: String,
    },
}

/// Runs a subcommand.
pub(super) async fn run(args: &Args, command: &TemplateCommand, mut node: AdminClient<Channel>) -> Result<ExitCode> {
    let (name, tenant, text) = match command {
        TemplateCommand::Set { name, tenant, file } => (name, tenant, Some(read(file)?)),
        TemplateCommand::Remove { name, tenant } => (name, tenant, None),
        TemplateCommand::List { tenant } => {
            let request = ListTemplatesRequest { tenant: tenant.clone().unwrap_or_default() };
            let list = node.max_decoding_message_size(MAX_RESPONSE_BYTES).list_templates(request).await?;
            let templates = list.into_inner().templates;
            args.print(&list_table(&templates), &json!(templates));
            return Ok(ExitCode::SUCCESS);
        }
    };
    let request = ChangeTemplateRequest { tenant: tenant.clone(), name: name.clone(), text };
    let response = node.change_template(args.request(request)).await?.into_inner();
    let revision = response.revision;
    let outcome = match command {
        TemplateCommand::Remove { .. } if response.changed => format!("removed template {name} of tenant {tenant}"),
        TemplateCommand::Remove { .. } => format!("tenant {tenant} has no template {name}"),
        _ if response.changed => format!("set template {name} of tenant {tenant}, revision {revision}"),
        _ => format!("template {name} of tenant {tenant} already has this text, revision {revision}"),
    };
    args.print(&outcome, &json!({"revision": revision, "changed": response.changed}));
    Ok(ExitCode::SUCCESS)
}

/// Reads a valid template.
fn read(file: &Path) -> Result<String> {
    // The line ends of the editor must not change the prompts.
    let text = input_file::read(file, MAX_TEMPLATE_BYTES)?.replace("\r\n", "\n");
    check_prompt_template(&text).with_context(|| file.display().to_string())?;
    Ok(text)
}

fn list_table(templates: &[Template]) -> String {
    if templates.is_empty() {
        return "no templates; `prefixd ctl template set` adds one".into();
    }
    let mut rows = vec![["tenant", "template", "revision", "bytes"].map(str::to_owned)];
    rows.extend(templates.iter().map(|template| {
        let Template { tenant, name, text, revision } = template;
        [tenant.clone(), name.clone(), revision.to_string(), text.len().to_string()]
    }));
    table::render(&rows).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_an_invalid_file_before_it_is_sent() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("greeting.jinja");
        let error_of = |content: &[u8]| {
            std::fs::write(&path, content).unwrap();
            read(&path).err().map(|error| prefixd_net::error_chain(&*error)).unwrap_or_default()
        };
        assert_eq!(error_of(b"Hello {{ name }}"), "");
        for (content, reason) in [(&b"{{ name"[..], "unexpected end"), (b"\xff", "UTF-8"), (&[b' '; 65_537], "larger")]
        {
            let error = error_of(content);
            assert!(error.contains("greeting.jinja: ") && error.contains(reason), "{error}");
        }
    }
}
