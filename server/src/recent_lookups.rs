//! Remembers the hashes of recent lookups, so that a producer can *search* them for the ancestors of a stored block:
//! the blocks that precede it in its prompt.
//!
//! A node remembers a lookup only while the producer of a registered engine *subscribes* to the lookup's [`Scope`]. The
//! hashes stay in memory, within a limit for each tenant. A lookup takes no lock: it only adds to its tenant's
//! [`Inbox`], which searches and a periodic task drain into the tenant's [`History`].

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use prefixd_index::engine::Registration;
use prefixd_index::limits::{MAX_BLOCK_SIZES, MAX_CHAIN_BLOCKS};
use prefixd_index::{LookupRequest, Prompt, fingerprint};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// Time for which a lookup is kept, and for which a subscription lasts. It must exceed the time that a prompt waits
/// for its prefill.
const RETENTION: Duration = Duration::from_secs(60);
/// Lookups that are forgotten before this age are forgotten *too early*, because a busy engine's queue can be longer.
const MIN_RETENTION: Duration = Duration::from_secs(30);
/// Maximum number of lookups of one tenant. A search reads the [`PromptEnd`] of each.
const MAX_LOOKUPS: usize = 65_536;
/// Memory of a lookup besides its hashes and its adapter.
const LOOKUP_OVERHEAD_BYTES: usize = 192;
/// Share of the time in which the searches of all tenants may read whole prompts. It includes waits for a core, so that
/// these reads can't fill the queue of searches on a busy machine.
const READ_TIME_SHARE: f64 = 0.125;
/// Maximum time for which a tenant's searches may read whole prompts after a pause.
const MAX_READ_BUDGET_S: f64 = 0.125;

/// A prompt that an engine may have received.
#[derive(Clone, Debug)]
pub struct RecentPrompt {
    /// Adapter; empty for the base model, as in [`LookupRequest`].
    pub adapter: Arc<str>,
    /// Prefix hash of each block.
    pub hashes: Arc<[u64]>,
}

/// The engines of a tenant that can use the same hashes. The field order sorts the block sizes of a model and scheme
/// next to each other.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Scope {
    model: String,
    scheme: String,
    /// Block size; `None` until the engine sends its first event. Until then, only lookups that bring their own
    /// hashes are remembered.
    block_tokens: Option<NonZeroU32>,
}

impl Scope {
    fn of(engine: &Registration) -> Self {
        Self {
            model: engine.id.model.clone(),
            scheme: engine.info.scheme.clone(),
            block_tokens: NonZeroU32::new(engine.info.block_tokens),
        }
    }

    fn model_and_scheme(&self) -> (&str, &str) {
        (&self.model, &self.scheme)
    }
}

/// The last three prefix hashes of a prompt. A prompt of two blocks has its first hash twice.
pub(crate) type PromptEnd = [u64; 3];

/// A remembered lookup.
pub(crate) struct Lookup {
    at: Instant,
    scope: Arc<Scope>,
    pub(crate) prompt: RecentPrompt,
    /// A copy, so that a search reads the ends of all prompts from consecutive memory.
    pub(crate) end: PromptEnd,
}

impl Lookup {
    /// Returns `None` for a prompt of less than two blocks, in which no block has ancestors.
    fn new(at: Instant, scope: &Arc<Scope>, prompt: RecentPrompt) -> Option<Self> {
        let end = match *prompt.hashes {
            [.., first, second, last] => [first, second, last],
            [first, last] => [first, first, last],
            _ => return None,
        };
        Some(Self { at, scope: Arc::clone(scope), prompt, end })
    }

    /// True if the lookup has an engine's model and scheme, with any block size.
    pub(crate) fn is_for(&self, engine: &Registration) -> bool {
        self.scope.model_and_scheme() == (&engine.id.model, &engine.info.scheme)
    }

    fn bytes(&self) -> usize {
        LOOKUP_OVERHEAD_BYTES + self.prompt.adapter.len() + size_of_val(&*self.prompt.hashes)
    }
}

/// The lock-free part of a [`Tenant`], which receives new lookups.
struct Inbox {
    /// The scopes with a subscription, sorted.
    scopes: ArcSwap<Vec<Arc<Scope>>>,
    sender: mpsc::Sender<Lookup>,
    /// Memory of the queued lookups. It bounds the queue.
    queued_bytes: AtomicUsize,
    /// Set when a lookup is forgotten too early, until [`RecentLookups::expire`] has noticed that.
    has_forgotten: AtomicBool,
}

struct InboxFull;

impl Inbox {
    fn try_push(&self, lookup: Lookup, max_bytes: usize) -> Result<(), InboxFull> {
        let reserve = |queued: usize| Some(queued + lookup.bytes()).filter(|sum| *sum <= max_bytes);
        self.queued_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, reserve).map_err(|_| InboxFull)?;
        // This fails only if the tenant's last subscription has expired.
        _ = self.sender.send(lookup);
        Ok(())
    }
}

/// The lookups of a tenant that have left its [`Inbox`].
pub(crate) struct History {
    inbox: Arc<Inbox>,
    /// Receives the lookups that are queued in `inbox`.
    receiver: mpsc::Receiver<Lookup>,
    /// The oldest first.
    lookups: VecDeque<Lookup>,
    /// Memory of `lookups`.
    bytes: usize,
    /// Time for which searches may read whole prompts; negative after an overrun. It grows from `refreshed_at` on.
    read_budget_s: f64,
    refreshed_at: Instant,
}

impl History {
    /// Returns the lookups, the newest first.
    pub(crate) fn lookups(&self) -> impl Iterator<Item = &Lookup> {
        self.lookups.iter().rev()
    }

    /// True if a search may read whole prompts now.
    pub(crate) fn has_read_budget(&self) -> bool {
        self.read_budget_s > 0.0
    }

    /// Records that a search has read whole prompts for this time.
    pub(crate) fn charge(&mut self, time: Duration) {
        self.read_budget_s -= time.as_secs_f64();
    }

    /// Takes the lookups out of the inbox, and evicts the oldest while they have expired or exceed the limits. Returns
    /// the number of lookups that were evicted before they had expired.
    fn drain_and_evict(&mut self, max_bytes: usize, now: Instant) -> u64 {
        let mut taken_bytes = 0;
        for lookup in self.receiver.try_iter() {
            taken_bytes += lookup.bytes();
            self.lookups.push_back(lookup);
        }
        self.inbox.queued_bytes.fetch_sub(taken_bytes, Ordering::Relaxed);
        self.bytes += taken_bytes;
        let mut dropped = 0;
        while let Some(oldest) = self.lookups.front() {
            if !has_expired(oldest.at, now) {
                if self.bytes <= max_bytes && self.lookups.len() <= MAX_LOOKUPS {
                    break;
                }
                dropped += 1;
            }
            if now < oldest.at + MIN_RETENTION {
                self.inbox.has_forgotten.store(true, Ordering::Relaxed);
            }
            self.bytes -= oldest.bytes();
            self.lookups.pop_front();
        }
        if self.lookups.len() < self.lookups.capacity() / 4 {
            self.lookups.shrink_to_fit();
        }
        dropped
    }
}

struct Tenant {
    inbox: Arc<Inbox>,
    /// Time of the latest subscription to each scope.
    subscribed_at: BTreeMap<Arc<Scope>, Instant>,
    /// Locked while a search of the tenant waits or runs, so that its searches don't crowd out those of other tenants.
    history: Arc<tokio::sync::Mutex<History>>,
    /// The latest time at which a lookup was forgotten too early.
    forgot_at: Option<Instant>,
}

impl Tenant {
    fn new(now: Instant) -> Self {
        let (sender, receiver) = mpsc::channel();
        let inbox = Arc::new(Inbox {
            scopes: ArcSwap::default(),
            sender,
            queued_bytes: AtomicUsize::new(0),
            has_forgotten: AtomicBool::new(false),
        });
        let history = History {
            inbox: Arc::clone(&inbox),
            receiver,
            lookups: VecDeque::new(),
            bytes: 0,
            read_budget_s: MAX_READ_BUDGET_S,
            refreshed_at: now,
        };
        Self { inbox, subscribed_at: BTreeMap::new(), history: Arc::new(history.into()), forgot_at: None }
    }

    fn publish_scopes(&self) {
        self.inbox.scopes.store(Arc::new(self.subscribed_at.keys().cloned().collect()));
    }
}

/// The recent lookups of a node. The tenants with subscriptions have equal shares of its limits.
pub(crate) struct RecentLookups {
    /// The inboxes of `tenants`, for access without the lock.
    inboxes: ArcSwap<BTreeMap<String, Arc<Inbox>>>,
    tenants: Mutex<BTreeMap<String, Tenant>>,
    max_bytes: usize,
    /// Counts the lookups that were forgotten before they had expired.
    dropped: Arc<AtomicU64>,
}

impl RecentLookups {
    /// `max_bytes` is the memory for the histories of all tenants. Their inboxes can take half as much again.
    pub(crate) fn new(max_bytes: usize, dropped: Arc<AtomicU64>) -> Self {
        Self { inboxes: ArcSwap::default(), tenants: Mutex::default(), max_bytes, dropped }
    }

    /// Remembers the lookups in the scope of an engine from now on, for [`RETENTION`]. Returns the history of the
    /// engine's tenant, which the caller must [refresh](Self::refresh) before a search.
    pub(crate) fn subscribe(&self, engine: &Registration, now: Instant) -> Arc<tokio::sync::Mutex<History>> {
        let mut tenants = self.tenants.lock();
        let tenant = tenants.entry(engine.id.tenant.clone()).or_insert_with(|| Tenant::new(now));
        let history = Arc::clone(&tenant.history);
        let is_new_scope = tenant.subscribed_at.insert(Arc::new(Scope::of(engine)), now).is_none();
        if is_new_scope {
            tenant.publish_scopes();
            self.publish_inboxes(&tenants);
        }
        history
    }

    /// Remembers a lookup if its scope has a subscription.
    pub(crate) fn record<B: AsRef<[u8]>>(&self, request: &LookupRequest<'_, B>, now: Instant) {
        let inboxes = self.inboxes.load();
        let Some(inbox) = inboxes.get(request.tenant) else { return };
        let max_inbox_bytes = self.max_bytes / inboxes.len() / 2;
        let scopes = inbox.scopes.load();
        let wanted = (request.model, request.scheme);
        let first = scopes.partition_point(|scope| scope.model_and_scheme() < wanted);
        // Token ids are hashed once for each block size. A request's own hashes are stored only once, which suffices
        // because a search ignores the block size.
        let max_scopes = if request.block_hashes.is_empty() { MAX_BLOCK_SIZES } else { 1 };
        let matching = scopes[first..].iter().take_while(|scope| scope.model_and_scheme() == wanted);
        for scope in matching.take(max_scopes) {
            let hashes = prefix_hashes(request, scope.block_tokens);
            let prompt = RecentPrompt { adapter: request.adapter.into(), hashes: hashes.into() };
            let Some(lookup) = Lookup::new(now, scope, prompt) else { continue };
            if let Err(InboxFull) = inbox.try_push(lookup, max_inbox_bytes) {
                self.dropped.fetch_add(1, Ordering::Relaxed);
                inbox.has_forgotten.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Adds the new lookups to a history, forgets old lookups, and raises the budget for reading whole prompts.
    pub(crate) fn refresh(&self, history: &mut History, now: Instant) {
        let tenants = self.inboxes.load().len().max(1);
        let dropped = history.drain_and_evict(self.max_bytes / tenants, now);
        self.dropped.fetch_add(dropped, Ordering::Relaxed);
        let elapsed = now.saturating_duration_since(history.refreshed_at);
        let earned_s = elapsed.as_secs_f64() * READ_TIME_SHARE / tenants as f64;
        history.read_budget_s = MAX_READ_BUDGET_S.min(history.read_budget_s + earned_s);
        history.refreshed_at = now;
    }

    /// Forgets old lookups, and the scopes and tenants whose subscriptions have expired. It blocks while it frees their
    /// memory, but doesn't hold the lock meanwhile.
    pub(crate) fn expire(&self, now: Instant) {
        let histories: Vec<_> = self.tenants.lock().values().map(|tenant| Arc::clone(&tenant.history)).collect();
        for history in &histories {
            // A search that holds the lock refreshes the history itself.
            if let Ok(mut history) = history.try_lock() {
                self.refresh(&mut history, now);
            }
        }
        let mut tenants = self.tenants.lock();
        for tenant in tenants.values_mut() {
            if tenant.inbox.has_forgotten.swap(false, Ordering::Relaxed) {
                tenant.forgot_at = Some(now);
            }
            tenant.subscribed_at.retain(|_, at| !has_expired(*at, now));
            tenant.publish_scopes();
        }
        tenants.retain(|_, tenant| !tenant.subscribed_at.is_empty());
        self.publish_inboxes(&tenants);
    }

    /// Returns the tenants of which the node has forgotten a lookup too early within the last [`RETENTION`].
    pub(crate) fn tenants_short_of_memory(&self, now: Instant) -> BTreeSet<String> {
        let tenants = self.tenants.lock();
        let affected = tenants.iter().filter(|(_, tenant)| tenant.forgot_at.is_some_and(|at| !has_expired(at, now)));
        affected.map(|(name, _)| name.clone()).collect()
    }

    fn publish_inboxes(&self, tenants: &BTreeMap<String, Tenant>) {
        let inboxes = tenants.iter().map(|(name, tenant)| (name.clone(), Arc::clone(&tenant.inbox)));
        self.inboxes.store(Arc::new(inboxes.collect()));
    }
}

fn has_expired(at: Instant, now: Instant) -> bool {
    at + RETENTION < now
}

/// Returns the prefix hash of each block of a request, from the first source that it has: its block hashes (up to
/// the first that doesn't have the 8 bytes of a [`fingerprint`]), its token ids, or its tokenized prompt.
fn prefix_hashes<B: AsRef<[u8]>>(request: &LookupRequest<'_, B>, block_tokens: Option<NonZeroU32>) -> Vec<u64> {
    if !request.block_hashes.is_empty() {
        let valid = request.block_hashes.iter().map_while(|hash| hash.as_ref().try_into().ok());
        return collect_chain(valid.map(u64::from_be_bytes), request.block_hashes.len());
    }
    let Some(block_tokens) = block_tokens else { return Vec::new() };
    let tokens = match request.prompt {
        Prompt::Tokens(tokens) if request.token_ids.is_empty() => tokens,
        _ => request.token_ids,
    };
    if !request.has_valid_media(tokens) {
        return Vec::new();
    }
    let block_tokens = block_tokens.get() as usize;
    let hashes = fingerprint::prompt_chain(request.salt_root(), tokens, request.media, block_tokens);
    collect_chain(hashes, tokens.len() / block_tokens)
}

/// Collects the hashes of a prompt of at most `blocks` blocks with one allocation.
fn collect_chain(hashes: impl Iterator<Item = u64>, blocks: usize) -> Vec<u64> {
    let mut chain = Vec::with_capacity(blocks.min(MAX_CHAIN_BLOCKS));
    chain.extend(hashes.take(MAX_CHAIN_BLOCKS));
    chain
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_index::engine::{EngineInfo, ReplicaId};

    fn engine(tenant: &str) -> Registration {
        let id = ReplicaId { tenant: tenant.into(), model: "m".into(), replica: "r".into() };
        let info = EngineInfo { scheme: "s".into(), block_tokens: 2, ..EngineInfo::default() };
        Registration { number: 1, cluster_id: 1, id, is_new_cache: true, info }
    }

    fn lookup<'a>(tenant: &'a str, model: &'a str) -> LookupRequest<'a, [u8; 8]> {
        LookupRequest { tenant, model, scheme: "s", token_ids: &[1, 2, 3, 4], ..LookupRequest::default() }
    }

    const MAX_BYTES: usize = 16 << 20;

    /// Number of the lookups that a search for an engine of the tenant reads.
    fn kept(recent: &RecentLookups, tenant: &str, now: Instant) -> usize {
        let history = recent.subscribe(&engine(tenant), now);
        let mut history = history.blocking_lock();
        recent.refresh(&mut history, now);
        history.lookups().count()
    }

    #[test]
    fn remembers_only_subscribed_scopes_and_only_for_a_while() {
        let recent = RecentLookups::new(MAX_BYTES, Arc::default());
        let now = Instant::now();
        recent.record(&lookup("t", "m"), now);
        recent.subscribe(&engine("t"), now);
        for (tenant, model) in [("t", "m"), ("t", "another"), ("another", "m")] {
            recent.record(&lookup(tenant, model), now);
        }
        assert_eq!(kept(&recent, "t", now), 1);

        recent.expire(now + 2 * RETENTION);
        assert!(recent.inboxes.load().is_empty());
        assert!(recent.tenants.lock().is_empty());
    }

    #[test]
    fn a_busy_tenant_stays_within_its_memory_and_displaces_no_other() {
        let recent = RecentLookups::new(MAX_BYTES, Arc::default());
        let now = Instant::now();
        recent.subscribe(&engine("busy"), now);
        recent.subscribe(&engine("quiet"), now);
        recent.record(&lookup("quiet", "m"), now);
        let long = LookupRequest { block_hashes: &[[0; 8]; 10_000], ..lookup("busy", "m") };
        // Each round overflows the inbox. The last also evicts the lookups of the first.
        let rounds = 3;
        let lookups_per_round = 60;
        for _ in 0..rounds {
            for _ in 0..lookups_per_round {
                recent.record(&long, now);
            }
            assert!(recent.inboxes.load()["busy"].queued_bytes.load(Ordering::Relaxed) <= 4 << 20);
            recent.expire(now);
        }
        let capacity = (8 << 20) / (size_of_val(long.block_hashes) + LOOKUP_OVERHEAD_BYTES);
        assert_eq!(kept(&recent, "busy", now), capacity);
        assert_eq!(kept(&recent, "quiet", now), 1);
        assert_eq!(recent.dropped.load(Ordering::Relaxed), rounds * lookups_per_round - capacity as u64);
        assert_eq!(Vec::from_iter(recent.tenants_short_of_memory(now)), ["busy"]);
        assert!(recent.tenants_short_of_memory(now + 2 * RETENTION).is_empty());
    }

    #[test]
    fn only_lookups_that_are_forgotten_too_early_show_a_lack_of_memory() {
        let long = LookupRequest { block_hashes: &[[0; 8]; 2_000], ..lookup("t", "m") };
        for (max_bytes, kept_seconds, is_short) in [(MAX_BYTES, 20, true), (2 * MAX_BYTES, 41, false)] {
            let recent = RecentLookups::new(max_bytes, Arc::default());
            let mut now = Instant::now();
            for _ in 0..50 {
                now += Duration::from_secs(1);
                recent.subscribe(&engine("t"), now);
                for _ in 0..50 {
                    recent.record(&long, now);
                }
                recent.expire(now);
            }
            assert_eq!(kept(&recent, "t", now) / 50, kept_seconds);
            assert_eq!(recent.tenants_short_of_memory(now).contains("t"), is_short);
        }
    }

    #[test]
    fn the_number_of_lookups_is_limited() {
        let recent = RecentLookups::new(64 * MAX_BYTES, Arc::default());
        let now = Instant::now();
        recent.subscribe(&engine("t"), now);
        for _ in 0..=MAX_LOOKUPS {
            recent.record(&lookup("t", "m"), now);
        }
        assert_eq!(kept(&recent, "t", now), MAX_LOOKUPS);
    }

    #[test]
    fn the_read_budget_returns_with_time_and_is_shared_by_the_tenants() {
        let recent = RecentLookups::new(MAX_BYTES, Arc::default());
        let start = Instant::now();
        recent.subscribe(&engine("another"), start);
        let history = recent.subscribe(&engine("t"), start);
        let mut history = history.blocking_lock();
        history.charge(Duration::from_millis(250));
        for (elapsed_s, budget_s) in [(0, -0.125), (1, -0.0625), (3, 0.0625), (60, 0.125)] {
            recent.refresh(&mut history, start + Duration::from_secs(elapsed_s));
            assert_eq!((history.read_budget_s, history.has_read_budget()), (budget_s, budget_s > 0.0));
        }
    }
}
