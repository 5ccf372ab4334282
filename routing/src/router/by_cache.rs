//! Routes a request by the caches, in three steps: *identify* its prompt, *match* the prompt in the caches of the
//! candidates, and *choose* among the candidates. The choice is then recorded for session affinity and for the journal.

use crate::engines::pool::RegisteredModel;
use crate::identify::accuracy::{self, Agreement, ExpectedUsage, Subject};
use crate::identify::blocks::BlockScheme;
use crate::identify::{BYTES_PER_TOKEN, Coverage, Demand, ESTIMATE_MARGIN, Identified, Need, PromptBlocks, SentPrefix};
use crate::journal::{Evidence, Outline};
use crate::pick::{Claim, HashedPrefix, Progress, Request};
use crate::request::prompt::{Content, MAX_PROMPTS, Prompt, SectionKind, Sequence};
use crate::router::Router;
use crate::router::policy::session_hashes;
use crate::router::resolve::Resolved;
use crate::router::route::PromptRecords;
use crate::router::select::{Candidates, Matches};
use crate::router::selection::Selection;
use crate::router::sighting::AwaitedPrompt;
use crate::router::steps::limit_prefill_engines;
use crate::router::waiting::{NoRoute, Round, claim_of_prompt, claim_of_size};
use crate::router::wants::IndexLookup;
use crate::{Freshness, IndexView, Reason};
use std::sync::{Arc, OnceLock};
use tokio::task::JoinHandle;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Most earlier messages by which a replay looks for the session of a chat. The nodes exchange them for each request.
const RECORDED_MESSAGES: usize = 32;
/// Blocks of text after the system prompt from which the last full block is taken to be beyond it.
const MIN_OWN_BLOCKS: usize = 2;

/// A prompt with its blocks.
struct IdentifiedPrompt<'a> {
    prompt: &'a Prompt,
    /// The first sequence of the prompt, which stands for its conversation, and the blocks of that sequence.
    first: &'a Sequence,
    first_blocks: PromptBlocks,
    /// How the blocks were hashed.
    scheme: BlockScheme,
    subject: Subject,
    /// True if the engine is known to compute the tokens that the node has for the prompt.
    are_tokens_confirmed: bool,
    /// True if any of the initial candidates reports its cache.
    has_cache_reports: bool,
    /// True if the tokens would have helped the choice, but none are known.
    lacks_tokens: bool,
    found: Identified,
}

impl Router {
    /// Chooses among the candidates by their caches and their load.
    pub(super) async fn choose_by_cache(
        &self,
        resolved: &Resolved<'_>,
        prompt: &Arc<Prompt>,
        candidates: &mut Candidates,
        round: Round,
    ) -> Result<(Selection, PromptRecords), NoRoute> {
        let identified = self.identify_prompt(resolved, prompt, candidates, round).await?;
        let index = self.index();
        let matches = self.match_prompt(resolved, &identified, candidates, &index);
        let selection = self.choose_for_prompt(resolved, &identified, candidates, &matches, round).await?;
        if let Some(looked_up) = resolved.request.wants.looked_up
            && let Some(model) = &candidates.model
        {
            *looked_up.in_index.lock() = Some(identified.lookup(model));
        }
        let is_located = matches.first().is_some_and(|first| first.known.is_exact);
        let records = self.record_choice(resolved, identified, candidates, &selection, is_located, index.now_us);
        Ok((selection, records))
    }

    /// Finds the blocks of a prompt, by recognizing its conversation or by tokenizing it.
    async fn identify_prompt<'a>(
        &self,
        resolved: &Resolved<'_>,
        prompt: &'a Arc<Prompt>,
        candidates: &Candidates,
        round: Round,
    ) -> Result<IdentifiedPrompt<'a>, Reason> {
        let request = resolved.request;
        let mut scheme = candidates.scheme_for(prompt);
        let model = candidates.base_model(prompt);
        scheme.tokenizer = self.tokenizer().digest(&model);
        let tenant = Arc::clone(&scheme.tenant);
        let has_tools = prompt.conversation().is_some_and(|chat| chat.tools.is_some());
        let subject =
            Subject { tenant, model, api: accuracy::name_of(prompt.api), has_tools, tokenizer: scheme.tokenizer };
        let has_cache_reports = candidates.all().any(|replica| replica.is_cache_known);
        let need = need_for_tokens(resolved, prompt, candidates, round);
        let demand = Demand { need, deadline: request.wants.deadline, gateway_id: request.wants.gateway_id };
        let now_us = self.index().now_us;
        let is_missing = |known: &PromptBlocks| candidates.is_missing(&self.index(), known);
        let tokenizers = || candidates.tokenizers(prompt, resolved.pool.as_deref(), request.authorization);
        let mut found = self.identifier.identify(tokenizers, &scheme, prompt, demand, now_us, is_missing).await;
        for (known, sequence) in found.sequences.iter_mut().zip(&prompt.sequences) {
            if !known.is_complete
                && known.blocks.is_empty()
                && let Some(lengths) = self.identifier.accuracy.lengths(&subject)
            {
                known.tokens = lengths.tokens(sequence.digests.end.bytes);
            }
        }

        let first = prompt.sequences.first().ok_or(Reason::NoPrompt)?;
        let first_blocks = found.sequences.first().ok_or(Reason::NoPrompt)?.clone();
        let wants_tokens = need != Need::Later && request.can_be_tokenized();
        let knows_no_tokens = !first_blocks.is_complete && !first_blocks.is_exact && first_blocks.blocks.is_empty();
        let lacks_tokens = wants_tokens && knows_no_tokens;
        let are_tokens_confirmed =
            prompt.sequences.iter().all(has_token_ids) || self.confirms_tokens(&subject, resolved, candidates);
        Ok(IdentifiedPrompt {
            prompt,
            first,
            first_blocks,
            scheme,
            subject,
            are_tokens_confirmed,
            has_cache_reports,
            lacks_tokens,
            found,
        })
    }

    /// True if recent requests confirm the node's tokens. Without such requests, the engines' own tokenizer does.
    fn confirms_tokens(&self, subject: &Subject, resolved: &Resolved<'_>, candidates: &Candidates) -> bool {
        match self.identifier.accuracy.agreement(subject) {
            Agreement::Confirmed => true,
            Agreement::Refuted => false,
            Agreement::Unknown if subject.tokenizer == 0 => candidates.all().any(|one| one.engine.may_be_contacted()),
            Agreement::Unknown => {
                let model = (Arc::clone(&subject.tenant), Arc::clone(&subject.model));
                self.tokenizer().is_checked(model, resolved.pool.as_deref())
            }
        }
    }

    /// Adjusts the candidates to a prompt, and finds each candidate's match for each of its sequences.
    fn match_prompt(
        &self,
        resolved: &Resolved<'_>,
        identified: &IdentifiedPrompt<'_>,
        candidates: &mut Candidates,
        index: &IndexView,
    ) -> Vec<Matches> {
        let IdentifiedPrompt { prompt, first, first_blocks, scheme, found, .. } = identified;
        let now_us = index.now_us;
        candidates.add_holders(index, first_blocks, || self.identifier.placements(scheme, first, now_us));
        candidates.find_previous_turn(&first.digests, || self.identifier.previous_turn(scheme, first, now_us));
        candidates.keep_long_enough(needed_context(&found.sequences));
        limit_prefill_engines(resolved, candidates);

        let mut matches = Vec::with_capacity(found.sequences.len());
        for (blocks, sequence) in found.sequences.iter().zip(&prompt.sequences) {
            let blocks = blocks.clone().for_lookup(prompt, scheme, resolved.request.wants.is_sent_by_node);
            if prompt.reads_cache {
                let placements = || self.estimated_placements(identified, sequence, now_us);
                let may_differ = !has_token_ids(sequence) && self.identifier.may_have_unseen(now_us);
                matches.push(candidates.matches(index, blocks, may_differ, placements).with_digests(&sequence.digests));
            } else {
                matches.push(Matches::none(blocks));
            }
        }
        if prompt.omitted.count > 0 {
            let tokens = (prompt.omitted.bytes / BYTES_PER_TOKEN) as u32;
            matches.push(Matches::none(PromptBlocks { tokens, ..PromptBlocks::default() }));
        }
        matches
    }

    /// The placements of a sequence. Their shares of its text become shares of its tokens, once lengths have been learned.
    fn estimated_placements(
        &self,
        identified: &IdentifiedPrompt<'_>,
        sequence: &Sequence,
        now_us: u64,
    ) -> Vec<SentPrefix> {
        let mut placements = self.identifier.placements(&identified.scheme, sequence, now_us);
        if let Some(lengths) = self.identifier.accuracy.lengths(&identified.subject) {
            let tokens = |share: f64| f64::from(lengths.tokens((share * sequence.digests.end.bytes as f64) as usize));
            for prefix in &mut placements {
                prefix.answered_share = tokens(prefix.answered_share) / tokens(1.0);
            }
        }
        placements
    }

    /// Has the model's owner choose among the candidates, and refines the prediction and the reason of its choice.
    async fn choose_for_prompt(
        &self,
        resolved: &Resolved<'_>,
        identified: &IdentifiedPrompt<'_>,
        candidates: &Candidates,
        matches: &[Matches],
        round: Round,
    ) -> Result<Selection, NoRoute> {
        let IdentifiedPrompt { prompt, first, scheme, .. } = identified;
        let wanted = Request {
            conversation: first.digests.conversation as u64,
            prompts: prompt.sequence_count(),
            answers: prompt.answers.max(1).saturating_mul(prompt.sequence_count()),
            max_answer_tokens: prompt.max_answer_tokens,
            system_prompt_tokens: identified.system_prompt_tokens(),
            claim: self.claim(resolved, candidates, identified.cache_need(resolved), round),
            ..Request::default()
        };
        let mut selection = self.select(resolved, candidates, matches, wanted, round.policy).await?;

        let kind = selection.replica.engine.kind();
        if kind.profile().keeps_only_latest_prompt {
            // The conversation stays on its replica, where an earlier prompt may have survived. The prediction counts
            // only what the prompt shares with the replica's latest prompt.
            let is_loaded = !candidates.slots(&selection.replica, &resolved.model).must_load_model;
            let key = &selection.replica.key;
            let share = if is_loaded { self.identifier.share_of_latest(scheme, first, key) } else { 0.0 };
            selection.limit_prediction(share);
        }
        if selection.reason == Reason::Load {
            let could_report_cache = kind.profile().events_flag.is_some();
            if !identified.has_cache_reports && could_report_cache {
                let is_stale = self.index().freshness == Freshness::Stale;
                selection.reason = if is_stale { Reason::StaleIndex } else { Reason::NoCacheReports };
            } else if identified.has_cache_reports && identified.lacks_tokens {
                selection.reason = Reason::UnknownTokens;
            }
        }
        Ok(selection)
    }

    /// Records where a prompt goes, for session affinity and for the journal. `is_located` is true if its blocks are
    /// taken to be the engines' blocks.
    fn record_choice(
        &self,
        resolved: &Resolved<'_>,
        identified: IdentifiedPrompt<'_>,
        candidates: &Candidates,
        selection: &Selection,
        is_located: bool,
        now_us: u64,
    ) -> PromptRecords {
        let request = resolved.request;
        let expected_usage = identified.expected_usage(selection.cached_tokens);
        let IdentifiedPrompt { prompt, first, first_blocks, scheme, subject, are_tokens_confirmed, found, .. } =
            identified;
        let needs_sighting = selection.computing().is_cache_known && !has_token_ids(first);
        let coverage = if needs_sighting && !is_located {
            Coverage::Unseen
        } else if first_blocks.is_covered_by_index() && !selection.is_estimate {
            Coverage::Whole
        } else {
            Coverage::Partial
        };
        let place_on = |replica| self.identifier.record(&scheme, prompt, &found.sequences, replica, coverage, now_us);
        let will_be_sent = !request.is_dry_run;
        let has_decoder = selection.plan.prefill().is_some();
        let decoder_placements = (will_be_sent && has_decoder).then(|| place_on(&selection.replica));
        let placements = will_be_sent.then(|| place_on(selection.computing()));

        let mut evidence = None;
        if request.wants.notes.is_some() {
            let scope = xxh3_64_with_seed(resolved.pool_name().as_bytes(), xxh3_64(request.tenant.as_bytes()));
            let hashed_tokens = scheme.block_tokens.saturating_mul(first_blocks.blocks.len() as u32);
            let continues_response = prompt.previous_response_id.is_some();
            let mut session = session_hashes(resolved, scope);
            session.earlier.truncate(RECORDED_MESSAGES);
            session.earlier.shrink_to_fit();
            evidence = Some(Box::new(Evidence {
                outline: Outline::new(&first.digests, scope),
                client: request.client.id.0,
                session,
                replica: Arc::clone(&selection.computing().key),
                replicas: candidates.pool_size(),
                capacity_tokens: selection.computing().capacity_tokens(),
                block_tokens: scheme.block_tokens,
                slots: selection.computing().slots,
                is_irregular: prompt.sequences.len() > 1 || continues_response || !prompt.reads_cache,
                is_exact: !selection.is_estimate,
                hashed_tokens: (!first_blocks.is_complete).then_some(hashed_tokens),
                chosen_tokens: selection.cached_tokens,
                best_tokens: selection.best_cached_tokens.max(selection.best_candidate_tokens),
                best_candidate_tokens: selection.best_candidate_tokens,
                unreported_tokens: unreported_with_answer(selection, first),
                tokenized: Arc::new(found.tokenized.map(OnceLock::from).unwrap_or_default()),
            }));
        }
        let awaited = placements.as_ref().filter(|_| needs_sighting).map(|placed| AwaitedPrompt {
            identifier: Arc::clone(&self.identifier),
            index: Arc::clone(&self.index),
            permits: Arc::clone(&self.sightings),
            replica: Arc::clone(selection.computing()),
            scheme: scheme.clone(),
            subject: prompt.max_cached_tokens.is_none().then_some(subject),
            has_own_blocks: has_own_blocks(first, &scheme),
            max_cached_tokens: prompt.max_cached_tokens,
            placed: placed.clone(),
            on_decoder: decoder_placements.clone(),
        });
        if let Some(rest) = found.rest {
            assign_when_tokenized(selection, evidence.as_deref(), rest, scheme.block_tokens, awaited);
        } else if let Some(awaited) = awaited {
            awaited.start(&first_blocks);
        }
        let token_ids = found.tokens.filter(|_| request.wants_token_ids).map(|tokens| tokens.ids);
        PromptRecords { token_ids, evidence, placements, decoder_placements, expected_usage, are_tokens_confirmed }
    }
}

impl IdentifiedPrompt<'_> {
    fn lookup(&self, model: &RegisteredModel) -> IndexLookup {
        let known = &self.first_blocks;
        let is_searched = self.has_cache_reports && self.prompt.reads_cache && self.found.sequences.len() == 1;
        let is_exact = is_searched && known.is_exact && known.is_complete && self.are_tokens_confirmed;
        IndexLookup {
            model: Arc::clone(&model.name),
            scheme: Arc::clone(&model.scheme),
            adapter: Arc::clone(&self.scheme.adapter),
            hashes: if is_exact { Arc::clone(&known.blocks) } else { Arc::default() },
            block_tokens: self.scheme.block_tokens,
            lacks_tokens: self.has_cache_reports && self.lacks_tokens && self.prompt.previous_response_id.is_none(),
        }
    }

    /// What the usage of the response should say; `None` if it counts more than the text of one prompt.
    fn expected_usage(&self, cached_tokens: u32) -> Option<ExpectedUsage> {
        let Self { prompt, first, first_blocks, .. } = self;
        let has_media = prompt.conversation().is_some_and(|chat| chat.first_media().is_some());
        let is_irregular = prompt.previous_response_id.is_some() || prompt.truncation.is_some() || has_media;
        (prompt.sequence_count() == 1 && !is_irregular && !has_token_ids(first)).then(|| ExpectedUsage {
            subject: self.subject.clone(),
            text_bytes: u32::try_from(first.digests.end.bytes).unwrap_or(u32::MAX),
            prompt_tokens: (first_blocks.is_exact && first_blocks.is_complete).then_some(first_blocks.tokens),
            cached_tokens,
        })
    }

    /// The cache capacity that the prompt needs.
    fn cache_need(&self, resolved: &Resolved<'_>) -> Claim {
        let sequences = &self.found.sequences;
        if sequences.len() > 1 {
            return claim_of_size(total_tokens(sequences, resolved.request.size()), resolved.fingerprint());
        }
        let digests = &self.first.digests;
        let mut tokens = self.first_blocks.tokens;
        // An estimated length omits the options that the chat template may print.
        if !self.first_blocks.is_complete && digests.option_bytes > 0 {
            tokens = tokens.max(PromptBlocks::of_size(digests.end.bytes + digests.option_bytes).tokens);
        }
        claim_of_prompt(digests, tokens)
    }

    /// Tokens of the tools and the system prompt if the prompt is the first turn of an agent, and otherwise 0. A
    /// request with tools is all but certain to have further turns, whereas a system prompt alone may be a document
    /// that is asked about once.
    fn system_prompt_tokens(&self) -> u32 {
        let share = self.prompt.system_prompt_bytes as f64 / self.first.digests.end.bytes.max(1) as f64;
        (f64::from(self.first_blocks.tokens) * share.min(1.0)) as u32
    }
}

/// How much the tokens of a request matter.
fn need_for_tokens(resolved: &Resolved<'_>, prompt: &Prompt, candidates: &Candidates, round: Round) -> Need {
    let request = resolved.request;
    if request.wants_token_ids {
        return Need::TokenIds;
    }
    if round.is_repeated || !request.can_be_tokenized() || !candidates.all().any(|replica| replica.is_cache_known) {
        return Need::None;
    }
    if request.wants.needs_prediction || request.is_dry_run {
        return Need::Prediction;
    }
    let depends_on_caches = !round.policy.is_simple() && prompt.reads_cache && !candidates.is_choice_fixed();
    if depends_on_caches { Need::Choice } else { Need::Later }
}

/// Completes the assignment of a request in the background, once the `rest` of its prompt is tokenized.
fn assign_when_tokenized(
    selection: &Selection,
    evidence: Option<&Evidence>,
    rest: JoinHandle<Option<Identified>>,
    block_tokens: u32,
    awaited: Option<AwaitedPrompt>,
) {
    let assigned = selection.assigned.clone();
    let for_journal = evidence.map(|evidence| Arc::clone(&evidence.tokenized));
    tokio::spawn(async move {
        let Ok(Some(found)) = rest.await else { return };
        if let Some((awaited, first)) = awaited.zip(found.sequences.first()) {
            awaited.start(first);
        }
        let Some(first) = found.sequences.first().filter(|first| first.is_complete) else { return };
        if let Some((for_journal, tokenized)) = for_journal.zip(found.tokenized) {
            _ = for_journal.set(tokenized);
        }
        assigned.update(&Progress::Tokenized(HashedPrefix::of_blocks(&first.blocks, block_tokens)));
    });
}

/// The tokens that the chosen replica has, although the index doesn't show them yet. If it lacks some of an earlier
/// turn's prompt, it also lacks the answer, whose tokens are estimated from its share of the text.
fn unreported_with_answer(selection: &Selection, sequence: &Sequence) -> u32 {
    let digests = &sequence.digests;
    let answer_bytes = match &digests.sections[..] {
        [.., question, answer, _] if answer.kind == SectionKind::Assistant && selection.unreported_tokens > 0 => {
            answer.end_bytes - question.end_bytes
        }
        _ => 0,
    };
    let answer_tokens = u64::from(selection.prompt_tokens) * u64::from(answer_bytes) / digests.end.bytes.max(1) as u64;
    selection.unreported_tokens.saturating_add(answer_tokens as u32)
}

/// True if the engine receives the tokens that the node looks up.
fn has_token_ids(sequence: &Sequence) -> bool {
    matches!(sequence.content, Content::TokenIds(_))
}

/// True if the last full block of a sequence is beyond its tools and its system prompt.
fn has_own_blocks(sequence: &Sequence, scheme: &BlockScheme) -> bool {
    let digests = &sequence.digests;
    let shared = digests.sections.iter().take_while(|one| !matches!(one.kind, SectionKind::Text | SectionKind::User));
    let own_bytes = digests.end.bytes.saturating_sub(shared.last().map_or(0, |last| last.end_bytes as usize));
    own_bytes >= MIN_OWN_BLOCKS * scheme.block_tokens as usize * BYTES_PER_TOKEN
}

/// Tokens of all sequences of a prompt whose body has this size.
fn total_tokens(sequences: &[PromptBlocks], body_bytes: usize) -> u32 {
    let sum = sequences.iter().fold(0, |sum: u32, known| sum.saturating_add(known.tokens));
    let may_have_more = sequences.len() == MAX_PROMPTS;
    if may_have_more { sum.max(PromptBlocks::of_size(body_bytes).tokens) } else { sum }
}

/// Context length that the longest sequence of a prompt needs, with one token of its answer.
fn needed_context(sequences: &[PromptBlocks]) -> u64 {
    let mut longest = 0;
    for known in sequences {
        let margin = if known.is_complete { 1.0 } else { ESTIMATE_MARGIN };
        longest = longest.max((f64::from(known.tokens) * margin) as u64);
    }
    longest + 1
}
