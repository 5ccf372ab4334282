//! Checks that all nodes have the same tokenizer for the model, and give a text the same token ids as the engine.

use super::node_metrics::MetricsPage;
use super::report::{Outcome, Problem};
use super::setup::Setup;
use prefixd_net::error_chain;
use prefixd_proto::inferencecache::LookupRouteRequest;
use serde_json::json;
use std::collections::BTreeSet;

/// Message of which the token ids are compared. Tokenizers differ in numbers, quotation marks and accents.
pub const TOKENIZER_TEXT: &str = "What's 12 + 30? \"Forty-two\", écrit en lettres.";

/// The metric with the digests of a node's tokenizers.
const FILES_METRIC: &str = "prefixd_tokenizer_files";

/// Compares the tokenizer and chat template of a node with those of an engine.
pub(crate) async fn check(setup: &Setup) -> Result<Outcome, Problem> {
    if let Some(problem) = compare_files(setup) {
        return Ok(Outcome::Warning(problem));
    }
    let (Some(client), Some(engine)) = (setup.client(), setup.engines.first()) else {
        return Ok(Outcome::Skipped("no engine with events is known".to_owned()));
    };
    let request = LookupRouteRequest { prompt_text: TOKENIZER_TEXT.to_owned(), ..setup.lookup_request() };
    let node_ids = client.lookup(request).await.map(|response| response.message.token_ids).unwrap_or_default();
    if node_ids.is_empty() {
        return Ok(Outcome::Skipped(format!(
            "the nodes have no tokenizer for {:?}: LookupRoute needs token_ids or block hashes",
            setup.model
        )));
    }
    let engine_ids = match setup.tokenize(engine, &json!([{"role": "user", "content": TOKENIZER_TEXT}])).await {
        Ok(engine_ids) => engine_ids,
        Err(error) => return Ok(Outcome::Skipped(format!("{} can't tokenize: {}", engine.api, error_chain(&*error)))),
    };
    if node_ids == engine_ids {
        return Ok(Outcome::Ok(format!("the nodes and {} produce the same token ids", engine.api)));
    }
    let at = node_ids.iter().zip(&engine_ids).take_while(|(a, b)| a == b).count();
    let problem = Problem::new(
        format!(
            "the nodes and {} produce different token ids starting at token {at}: {} and {} for a short chat",
            engine.api,
            node_ids.len(),
            engine_ids.len()
        ),
        format!(
            "Put the engine's tokenizer files and chat template into {:?} below --tokenizer-models-dir of the nodes.",
            setup.model
        ),
    );
    // The picker and /v1/route notice the difference and ask the engine.
    let uses_router = setup.args.picker.is_some() || setup.args.route.is_some();
    if uses_router { Ok(Outcome::Warning(problem)) } else { Err(problem) }
}

/// Reports files that differ between the nodes. It also reports a model without a tokenizer, if the user has named the
/// model, or if others have one.
fn compare_files(setup: &Setup) -> Option<Problem> {
    let model = &setup.model;
    let digest = |page: &MetricsPage| {
        let sample = page.series(FILES_METRIC).find(|sample| sample.has_label("model", model))?;
        Some(sample.label("digest")?.into_owned())
    };
    let digests: BTreeSet<_> = setup.pages.iter().map(digest).collect();
    let has_others = setup.pages.iter().any(|page| page.series(FILES_METRIC).next().is_some());
    let is_expected = has_others || setup.args.model.is_some() && !setup.has_router();
    let problem = match digests.len() {
        _ if model.is_empty() => return None,
        2.. if digests.contains(&None) => format!("only some nodes have a tokenizer for {model:?}"),
        2.. => format!("the tokenizer files of {model:?} differ between the nodes"),
        _ if digests.contains(&None) && is_expected => format!("the nodes have no tokenizer for {model:?}"),
        _ => return None,
    };
    let fix = format!("Put the model's files into {model:?} below --tokenizer-models-dir of each node.");
    Some(Problem::new(problem, fix))
}
