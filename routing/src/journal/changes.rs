//! Finds the earlier prompt that a client has changed, and names the first difference.

use crate::journal::evidence::Evidence;
use crate::journal::record::Pattern;
use crate::recent::Recent;
use crate::request::prompt::{Section, SectionKind};
use std::sync::Arc;

/// Memory of an entry besides its sections.
const ENTRY_BYTES: usize = 128;
/// Size below which a prompt isn't worth remembering.
const MIN_PROMPT_BYTES: u32 = 1 << 10;
/// Size below which a message is only recognized together with the previous message, since short messages recur in many
/// conversations.
const MIN_UNIQUE_BYTES: u32 = 128;
/// Maximum number of messages at the end of a prompt among which its previous turn is looked for.
const MAX_NEW_MESSAGES: usize = 64;

/// The sections of earlier prompts, by their last message and by their landmark.
pub(super) struct EarlierPrompts(Recent<u64, Arc<[Section]>>);

/// A change by the client.
pub(super) struct Change {
    /// Size of the prompt up to the end of the text that was sent before.
    pub(super) resent_bytes: u32,
    /// The section that differs first.
    pub(super) place: String,
}

impl EarlierPrompts {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self(Recent::weighted(max_bytes, |sections| ENTRY_BYTES + size_of_val(&**sections)))
    }

    pub(super) fn record(&self, evidence: &Evidence) {
        let outline = &evidence.outline;
        if outline.text_bytes() < MIN_PROMPT_BYTES {
            return;
        }
        let last = outline.sections.iter().rposition(|section| is_turn(section.kind));
        let hashes =
            [last.map(|at| message_hash(&outline.sections, at)), outline.landmark.map(|landmark| landmark.hash)];
        for hash in hashes.into_iter().flatten() {
            self.0.insert(key(evidence, hash), Arc::clone(&outline.sections));
        }
    }

    /// Finds text that the client has sent before, beyond the `known_bytes` that begin an earlier prompt too.
    pub(super) fn change(&self, evidence: &Evidence, known_bytes: u32) -> Option<Change> {
        let sections = &evidence.outline.sections;
        let compare = |hash, resent_bytes: u32| {
            let earlier = self.0.get(&key(evidence, hash))?;
            let first = sections.iter().zip(&*earlier).position(|(now, before)| now.hash != before.hash)?;
            // Models and salts are meant to share no cache.
            let is_deliberate = matches!(sections[first].kind, SectionKind::Model | SectionKind::Salt);
            let end = sections[first].end_bytes;
            if is_deliberate || end > resent_bytes {
                return None;
            }
            let start = sections[..first].last().map_or(0, |before| before.end_bytes).max(known_bytes);
            let landmark = evidence.outline.landmark.filter(|landmark| (start..end).contains(&landmark.bytes));
            let is_replaced = landmark.is_some_and(|landmark| self.0.get(&key(evidence, landmark.hash)).is_none());
            let new_bytes = if is_replaced { end - start } else { 0 };
            Some(Change { resent_bytes: resent_bytes - new_bytes, place: name(sections, first) })
        };
        // The previous turn ends before the latest answer.
        let answer = sections.iter().rposition(|section| is_answer(section.kind)).unwrap_or(0);
        for at in (0..answer).rev().take(MAX_NEW_MESSAGES).take_while(|at| sections[*at].end_bytes > known_bytes) {
            if let Some(change) = compare(message_hash(sections, at), sections[at].end_bytes) {
                return Some(change);
            }
        }
        let landmark = evidence.outline.landmark.filter(|landmark| landmark.bytes > known_bytes)?;
        let section = sections.iter().find(|section| section.end_bytes >= landmark.end_bytes)?;
        compare(landmark.hash, section.end_bytes)
    }
}

/// Position of a system message that a turn has added after the `known_bytes` of its conversation.
pub(super) fn late_system_message(sections: &[Section], known_bytes: u32) -> Option<usize> {
    let first_turn = sections.iter().position(|section| is_turn(section.kind))?;
    let is_continued = sections[first_turn].end_bytes <= known_bytes;
    (first_turn..sections.len())
        .find(|at| is_continued && sections[*at].kind == SectionKind::System && sections[*at].end_bytes > known_bytes)
}

/// Describes why a template has rendered `known_bytes` differently from about `unchanged_bytes` on.
pub(super) fn template_change(
    sections: &[Section],
    unchanged_bytes: u32,
    known_bytes: u32,
) -> (Option<Pattern>, String) {
    let estimated = sections.iter().position(|section| section.end_bytes > unchanged_bytes).unwrap_or(0);
    let first_answer = sections.iter().position(|section| is_answer(section.kind)).unwrap_or(0);
    let has_new_question =
        sections.iter().any(|section| section.kind == SectionKind::User && section.end_bytes > known_bytes);
    let with_reasoning = (0..sections.len()).filter(|at| {
        sections[*at].kind == SectionKind::AssistantWithReasoning && sections[*at].end_bytes <= known_bytes
    });
    let dropped = with_reasoning.min_by_key(|at| at.abs_diff(estimated)).filter(|_| has_new_question);
    if let Some(late) =
        late_system_message(sections, known_bytes).filter(|_| dropped.is_none() || estimated < first_answer)
    {
        return (Some(Pattern::LateSystemMessage), format!("{} was moved to the front", name(sections, late)));
    }
    match dropped {
        Some(at) => (Some(Pattern::DroppedReasoning), format!("the reasoning of {} was dropped", name(sections, at))),
        None => (None, format!("the tokens differ from about {} on", name(sections, estimated))),
    }
}

/// The name of a field, or the position and the role of a message. The first message has the number 1.
fn name(sections: &[Section], at: usize) -> String {
    let role = match sections.get(at).map_or(SectionKind::Text, |section| section.kind) {
        SectionKind::Model => return "the model".to_owned(),
        SectionKind::Salt => return "cache_salt".to_owned(),
        SectionKind::TemplateArguments => return "chat_template_kwargs or the reasoning effort".to_owned(),
        SectionKind::Tools => return "the list of tools".to_owned(),
        SectionKind::Text => return "the beginning of the prompt".to_owned(),
        SectionKind::System => "system",
        SectionKind::User => "user",
        SectionKind::Assistant | SectionKind::AssistantWithReasoning => "assistant",
        SectionKind::Tool => "tool",
    };
    let number =
        sections[..=at].iter().filter(|section| section.kind == SectionKind::System || is_turn(section.kind)).count();
    format!("message {number} ({role})")
}

/// A hash that identifies a message wherever it is in its conversation.
fn message_hash(sections: &[Section], at: usize) -> u64 {
    let message = sections[at];
    match sections[..at].last() {
        Some(before) if is_turn(before.kind) && message.end_bytes < before.end_bytes + MIN_UNIQUE_BYTES => {
            message.hash ^ before.hash.rotate_left(1)
        }
        _ => message.hash,
    }
}

fn key(evidence: &Evidence, hash: u64) -> u64 {
    hash ^ evidence.outline.scope ^ evidence.client
}

pub(super) fn is_answer(kind: SectionKind) -> bool {
    matches!(kind, SectionKind::Assistant | SectionKind::AssistantWithReasoning)
}

fn is_turn(kind: SectionKind) -> bool {
    is_answer(kind) || matches!(kind, SectionKind::User | SectionKind::Tool)
}
