//! Prompt templates: `prefixd ctl template` and RenderTemplate.

use super::*;
use clap::Parser;
use prefixd::commands::{Cli, Command};
use sha2::{Digest, Sha256};
use std::process::ExitCode;

/// Runs `prefixd ctl template`.
async fn ctl(server: &Server, arguments: &[&str]) -> Result<ExitCode, String> {
    let node = server.bound.node.to_string();
    let line = [&["prefixd", "ctl", "--admin", &node, "template"], arguments].concat();
    let Command::Ctl(args) = Cli::try_parse_from(line).unwrap().command else { panic!("not ctl") };
    prefixd::commands::ctl::run(&args).await.map_err(|error| prefixd_net::error_chain(&*error))
}

async fn render(server: &Server, tenant: &str, variables: &[(&str, &str)]) -> wire::RenderTemplateResponse {
    let request = wire::RenderTemplateRequest {
        template_ref: "greeting".into(),
        variables: variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
        tenant_id: tenant.into(),
    };
    server.client().await.render_template(request).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn renders_the_templates_that_ctl_sets() {
    let server = Server::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("greeting.jinja");
    let file = file.to_str().unwrap();
    let set = ["set", "greeting", "--tenant", "t", file];
    std::fs::write(file, "Be kind.\nGreet {{ name }}.").unwrap();
    assert_eq!(ctl(&server, &set).await, Ok(ExitCode::SUCCESS));

    let first = render(&server, "t", &[("name", "Ann")]).await;
    assert_eq!((first.reason_code.as_str(), &*first.rendered_prompt), ("OK", &b"Be kind.\nGreet Ann."[..]));
    assert_eq!(first.stable_prefix_hash, Sha256::digest("Be kind.\nGreet ").to_vec());
    assert_eq!(&*first.tenant_namespace, b"t");
    let missing = render(&server, "t", &[]).await;
    assert_eq!((missing.reason_code.as_str(), missing.rendered_prompt.len()), ("RENDER_ERROR", 0));
    assert!(missing.error.contains("undefined"), "{}", missing.error);
    assert_eq!(render(&server, "other", &[]).await.reason_code, "TEMPLATE_NOT_FOUND");

    assert_eq!(ctl(&server, &set).await, Ok(ExitCode::SUCCESS));
    assert_eq!(render(&server, "t", &[("name", "Ann")]).await, first, "the same text keeps its revision");
    std::fs::write(file, "Greet {{ name }}.").unwrap();
    assert_eq!(ctl(&server, &set).await, Ok(ExitCode::SUCCESS));
    let second = render(&server, "t", &[("name", "Ann")]).await;
    let revision = |response: &wire::RenderTemplateResponse| response.template_revision.parse::<u64>().unwrap();
    assert!(revision(&second) > revision(&first));

    std::fs::write(file, "{{ name").unwrap();
    assert!(ctl(&server, &set).await.unwrap_err().contains("greeting.jinja"));
    assert!(ctl(&server, &["set", "greeting", "--tenant", "", "/dev/null"]).await.unwrap_err().contains("tenant"));
    assert_eq!(ctl(&server, &["list"]).await, Ok(ExitCode::SUCCESS));
    for _ in 0..2 {
        assert_eq!(ctl(&server, &["remove", "greeting", "--tenant", "t"]).await, Ok(ExitCode::SUCCESS));
        assert_eq!(render(&server, "t", &[]).await.reason_code, "TEMPLATE_NOT_FOUND");
    }
    let calls = "prefixd_render_template_calls_total{reason_code=\"OK\"}";
    assert_eq!(server.metric(calls).await, Some(3.0));
    server.stop().await;
}
