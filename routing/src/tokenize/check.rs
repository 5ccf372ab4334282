//! Compares this node's tokenizers with the engines' tokenizers. Both tokenize a fixed request of each form, and the
//! local tokenizer is used for the forms on which they agree.

use crate::request::parse::parse;
use crate::request::prompt::{Api, Prompt};
use crate::tokenize::cache::PieceCache;
use crate::tokenize::{Target, local_tokens, remote};
use parking_lot::Mutex;
use prefixd_net::environment;
use prefixd_tokenizer::LocalModel;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use strum::IntoStaticStr;
use tokio::sync::watch;
use tokio::time::Instant;

/// Result of the comparison for one model.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum TokenizerState {
    /// The engine hasn't answered, or can't tokenize. The node's tokenizer is used.
    Unchecked,
    /// Both give the same ids.
    Equal,
    /// The ids differ. The node's tokenizer isn't used.
    Different,
}

impl TokenizerState {
    /// Name in metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Time after which a comparison is repeated if it had no result, or the engines have another version.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Time after which any comparison is repeated, since engines can get another template.
const INTERVAL: Duration = Duration::from_secs(600);

/// Tenant and model.
pub type TenantModel = (Arc<str>, Arc<str>);

/// Forms of requests that engines prepare in different ways.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Form {
    /// Messages that have only a role and a text.
    PlainChat,
    /// Any other chat.
    Chat,
    Text,
    Messages,
    Responses,
}

impl Form {
    const ALL: [Self; 5] = [Self::PlainChat, Self::Chat, Self::Text, Self::Messages, Self::Responses];

    fn of(prompt: &Prompt) -> Self {
        let is_plain =
            |message: &Value| message["content"].is_string() && message.as_object().is_some_and(|all| all.len() == 2);
        match (prompt.api, prompt.conversation()) {
            (Api::Messages, _) => Self::Messages,
            (Api::Responses, _) => Self::Responses,
            (_, None) => Self::Text,
            (_, Some(chat)) if chat.tools.is_some() || !chat.template_arguments.is_empty() => Self::Chat,
            (_, Some(chat)) if chat.messages().iter().all(is_plain) => Self::PlainChat,
            (_, Some(_)) => Self::Chat,
        }
    }

    /// A request of this form with all that agents use.
    fn example(self) -> Value {
        let system = "You are a helpful assistant.";
        let question = "What's 12 + 30?\n\n\"Forty-two\", écrit en lettres.";
        let schema = json!({"type": "object", "properties": {"terms": {"type": "array", "description": "Numbers"}}});
        let id = "call12345";
        let arguments = json!({"terms": [12, 30.5]});
        let parts = |kind| json!([{"type": kind, "text": question}, {"type": kind, "text": "Thanks!"}]);
        match self {
            Self::Text => json!({"prompt": question}),
            Self::PlainChat => json!({"messages": [
                {"role": "system", "content": system},
                {"role": "user", "content": question},
                {"role": "assistant", "content": "It is 42."},
                {"role": "user", "content": "Thanks!  One more: 1,000 * 3?"},
            ]}),
            Self::Chat => json!({
                "tools": [{"type": "function", "function": {"parameters": schema, "name": "add"}}],
                "reasoning_effort": "high",
                "messages": [
                    {"role": "system", "content": system},
                    {"role": "user", "content": parts("text")},
                    {"role": "assistant", "content": null, "reasoning_content": "Add them.", "tool_calls": [
                        {"id": id, "type": "function", "function": {"name": "add", "arguments": arguments.to_string()}},
                    ]},
                    {"role": "tool", "tool_call_id": id, "content": "42"},
                ],
            }),
            Self::Messages => json!({
                "tools": [{"name": "add", "input_schema": schema}],
                "system": [{"type": "text", "text": system}, {"type": "text", "text": "Be brief."}],
                "messages": [
                    {"role": "user", "content": parts("text")},
                    {"role": "assistant", "content": [
                        {"type": "thinking", "thinking": "Add them.", "signature": ""},
                        {"type": "tool_use", "id": id, "name": "add", "input": arguments},
                    ]},
                    {"role": "user", "content": [{"type": "tool_result", "tool_use_id": id, "content": "42"}]},
                ],
            }),
            Self::Responses => json!({
                "tools": [{"type": "function", "name": "add", "parameters": schema}],
                "instructions": system,
                "reasoning": {"effort": "high"},
                "input": [
                    {"role": "user", "content": parts("input_text")},
                    {"type": "reasoning", "id": "rs_1", "summary": [], "content": [{"type": "reasoning_text", "text": "Add them."}]},
                    {"type": "function_call", "call_id": id, "name": "add", "arguments": arguments.to_string()},
                    {"type": "function_call_output", "call_id": id, "output": "42"},
                ],
            }),
        }
    }
}

/// False if the engines prepare a prompt by rules of their own, so that an equal example would prove nothing.
pub(super) fn may_tokenize_on_node(target: &Target, prompt: &Prompt) -> bool {
    let Some(chat) = prompt.conversation() else { return true };
    if target.prepares_chats_like_node() {
        return true;
    }
    let has_usual_role = |message: &Value| matches!(message["role"].as_str(), Some("system" | "user" | "assistant"));
    let ends_with_question = chat.messages().last().is_some_and(|last| last["role"] == "user");
    Form::of(prompt) == Form::PlainChat
        && !chat.depends_on_engine
        && chat.add_generation_prompt
        && ends_with_question
        && chat.messages().iter().all(has_usual_role)
}

/// Who tokenizes a prompt.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// This node, with the engine's result.
    Node,
    /// This node, perhaps with another result.
    NodeUnchecked,
    Engine,
}

/// Result of a comparison.
#[derive(Copy, Clone, Debug)]
pub(super) struct Verdict {
    /// For each of [`Form::ALL`].
    states: [TokenizerState; Form::ALL.len()],
    /// False if no engine tokenizes for the node.
    has_answer: bool,
}

impl Verdict {
    fn state(&self) -> TokenizerState {
        self.states[Form::PlainChat as usize]
    }

    pub(super) fn source(&self, prompt: &Prompt) -> Source {
        let form = Form::of(prompt);
        let needs_engine = prompt.conversation().is_some_and(|chat| chat.needs_engine());
        let is_converted = matches!(form, Form::Messages | Form::Responses);
        match self.states[form as usize] {
            // All that is known of such an engine is that the operator has named this tokenizer.
            _ if !self.has_answer && (is_converted || needs_engine) => Source::NodeUnchecked,
            _ if !self.has_answer => Source::Node,
            _ if needs_engine => Source::Engine,
            TokenizerState::Equal => Source::Node,
            // The engine has no `/render` path, and its `/tokenize` would get the same conversion.
            TokenizerState::Unchecked if is_converted && self.state() == TokenizerState::Equal => Source::NodeUnchecked,
            TokenizerState::Unchecked | TokenizerState::Different => Source::Engine,
        }
    }
}

/// Comparisons by tenant, model and pool, since each has its own engines.
#[derive(Debug, Default)]
pub(super) struct TokenizerChecks(Mutex<BTreeMap<(TenantModel, String), Check>>);

#[derive(Debug)]
struct Check {
    engine_version: String,
    /// See [`LocalModel::digest`].
    digest: u64,
    started: Instant,
    verdict: watch::Sender<Option<Verdict>>,
}

impl TokenizerChecks {
    /// The latest verdict for these engines, which is `None` until the first comparison has ended. Starts a comparison
    /// if one is due.
    pub(super) fn verdict(
        &self,
        target: &Target,
        local: &Arc<LocalModel>,
        cache: &PieceCache,
    ) -> watch::Receiver<Option<Verdict>> {
        let key = ((Arc::clone(&target.tenant), Arc::clone(&target.model)), target.pool.clone());
        let mut checks = self.0.lock();
        let known = checks.get(&key).filter(|check| check.digest == local.digest());
        let verdict = known.map_or_else(watch::Sender::default, |check| check.verdict.clone());
        // Engines of two versions may alternate during an update.
        let is_settled = |check: &Check| {
            check.engine_version == target.version && verdict.borrow().is_none_or(|verdict| verdict.has_answer)
        };
        if known
            .is_none_or(|check| check.started.elapsed() >= if is_settled(check) { INTERVAL } else { RETRY_INTERVAL })
        {
            let (engine_version, digest) = (target.version.clone(), local.digest());
            let check = Check { engine_version, digest, started: Instant::now(), verdict: verdict.clone() };
            checks.insert(key, check);
            tokio::spawn(compare(target.clone(), Arc::clone(local), cache.clone(), verdict.clone()));
        }
        verdict.subscribe()
    }

    pub(super) fn has_answer(&self, model: TenantModel, pool: &str) -> bool {
        let checks = self.0.lock();
        checks
            .get(&(model, pool.to_owned()))
            .and_then(|check| *check.verdict.borrow())
            .is_some_and(|one| one.has_answer)
    }

    /// Results for plain chats, by tenant and model. A difference in one pool counts for the model.
    pub(super) fn states(&self) -> Vec<(TenantModel, TokenizerState)> {
        let state = |check: &Check| check.verdict.borrow().map_or(TokenizerState::Unchecked, |verdict| verdict.state());
        let mut states = BTreeMap::new();
        for ((key, _), check) in self.0.lock().iter() {
            let known = states.entry(key.clone()).or_insert(TokenizerState::Unchecked);
            *known = state(check).max(*known);
        }
        states.into_iter().collect()
    }
}

async fn compare(target: Target, local: Arc<LocalModel>, cache: PieceCache, result: watch::Sender<Option<Verdict>>) {
    let mut verdict = Verdict { states: [TokenizerState::Unchecked; Form::ALL.len()], has_answer: false };
    for form in Form::ALL {
        let mut body = form.example();
        (body["model"], body["max_tokens"]) = (json!(&*target.model), json!(1));
        let Some(prompt) = parse(body.to_string().into(), Api::Unknown, None) else { continue };
        if !may_tokenize_on_node(&target, &prompt) {
            continue;
        }
        let theirs = remote::tokenize(&target, &prompt).await.and_then(|all| all.into_iter().next());
        verdict.has_answer |= theirs.is_some();
        let Some(theirs) = theirs.filter(|theirs| theirs.is_exact) else { continue };
        let target = target.clone();
        let local = Arc::clone(&local);
        let cache = cache.clone();
        let ours = environment::run_blocking(move || local_tokens(&local, &cache, &target, &prompt, true)).await;
        verdict.states[form as usize] = match ours.flatten().as_deref() {
            Some([ours]) if ours.ids == theirs.ids => TokenizerState::Equal,
            _ => TokenizerState::Different,
        };
    }
    let before = *result.borrow();
    // Keep the previous result if the engine is unreachable.
    if verdict.has_answer || before.is_none() {
        result.send_replace(Some(verdict));
    }
    let different = Form::ALL.into_iter().filter(|form| verdict.states[*form as usize] == TokenizerState::Different);
    let forms: Vec<Form> = different.collect();
    if !forms.is_empty() && before.is_none_or(|before| before.states != verdict.states) {
        tracing::warn!(
            tenant = %target.tenant,
            model = %target.model,
            ?forms,
            "the tokenizer in --tokenizer-models-dir produces different token ids than the engine; using the \
             engine's tokenizer instead"
        );
    }
}
