//! Names the features that are off because an engine lacks a path. Like the nodes, the check asks the engine, and
//! ignores its version.

use crate::commands::doctor::report::Outcome;
use prefixd_kinds::Api;
use prefixd_kinds::description::Description;
use prefixd_kinds::tokenizer::Tokenizer;
use prefixd_sidecar::engine_http::EngineApi;
use std::collections::BTreeMap;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);
const APIS: [(Api, &str); 3] =
    [(Api::Chat, "chats with images or formats"), (Api::Messages, "Messages"), (Api::Responses, "Responses")];

/// Checks the engines that have answered. Each finding is reported once, with its engines.
pub(super) async fn check(engines: &[(EngineApi, Description)]) -> Outcome {
    if engines.is_empty() {
        return Outcome::Skipped("no engine is known".to_owned());
    }
    let mut engines_by_finding: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (api, found) in engines {
        for finding in findings(api, found).await {
            engines_by_finding.entry(finding).or_default().push(api.to_string());
        }
    }
    if engines_by_finding.is_empty() {
        return Outcome::Ok("no feature is off for lack of support by an engine".to_owned());
    }
    let sentences: Vec<String> =
        engines_by_finding.iter().map(|(finding, names)| format!("on {}, {finding}", names.join(", "))).collect();
    Outcome::Ok(sentences.join("; "))
}

async fn findings(api: &EngineApi, found: &Description) -> Vec<String> {
    let kind = found.kind;
    let Some(tokenizer) = kind.profile().tokenizer.filter(|_| kind.profile().events_flag.is_some()) else {
        return vec![
            "exact routing and cache transfers are off: this kind of engine has no support for them".to_owned(),
        ];
    };
    let mut findings = Vec::from_iter(tokenizer_finding(api, tokenizer).await);
    if let Ok(pages) = api.reader().pages(kind, kind.profile().settings_pages).await
        && let Some(page) = kind.profile().settings_pages.iter().find(|page| !pages.0.contains_key(*page))
    {
        findings.push(format!("default settings are assumed: {page} can't be read"));
    }
    findings
}

async fn tokenizer_finding(api: &EngineApi, tokenizer: &dyn Tokenizer) -> Option<String> {
    let mut can_render = false;
    let mut estimated = Vec::new();
    for (prompt_api, name) in APIS {
        match tokenizer.render_path(prompt_api) {
            Some(path) if lacks_path(api, path).await => estimated.push(name),
            Some(_) => can_render = true,
            None => {}
        }
    }
    let path = tokenizer.path();
    if !can_render && lacks_path(api, path).await {
        return Some(format!("exact token ids are off without --tokenizer-models-dir: {path} is missing"));
    }
    if estimated.is_empty() {
        return None;
    }
    let estimated = estimated.join(", ");
    Some(format!("exact token ids are off for {estimated}: /render needs --enable-scale-out or a newer engine"))
}

/// An engine that has the path refuses the empty request with another status.
async fn lacks_path(api: &EngineApi, path: &str) -> bool {
    let response = api.post(path, "{}".to_owned(), TIMEOUT).await;
    response.is_ok_and(|response| matches!(response.status.as_u16(), 403..=405))
}
