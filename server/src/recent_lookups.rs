//! Remembers the hashes of recent lookups, so that a producer can *search* them for the ancestors of a stored block:
//! the blocks that precede it in its prompt.
//!
//! A node remembers a lookup only while the producer of a registered engine *subscribes* to the lookup's [`Scope`]. The
//! hashes stay in memory, within a limit for each tenant. A lookup takes no lock: it only adds to its tenant's
//! [`Inbox`], which searches and a periodic task drain.

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use prefixd_index::engine::Registration;
use prefixd_index::limits::{MAX_BLOCK_SIZES, MAX_CHAIN_BLOCKS};
use prefixd_index::{LookupRequest, Prompt, fingerprint};
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// Time for which a lookup is kept, and for which a subscription lasts. It must exceed the time that a prompt waits
/// for its prefill.
const RETENTION: Duration = Duration::from_secs(60);
/// Memory for the lookups of one tenant. Its inbox can take as much again.
const MAX_TENANT_BYTES: usize = 4 << 20;
/// Memory for the lookups of all tenants.
const MAX_TOTAL_BYTES: usize = 16 << 20;
/// Memory of a lookup besides its hashes and its adapter.
const LOOKUP_OVERHEAD_BYTES: usize = 128;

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

struct Lookup {
    at: Instant,
    scope: Arc<Scope>,
    prompt: RecentPrompt,
}

impl Lookup {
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
}

struct InboxFull;

impl Inbox {
    fn try_push(&self, lookup: Lookup, max_bytes: usize) -> Result<(), InboxFull> {
        let reserve = |queued: usize| Some(queued + lookup.bytes()).filter(|sum| *sum <= max_bytes);
        self.queued_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, reserve).map_err(|_| InboxFull)?;
        // This fails only if the tenant's last subscription has expired.
        _ = self.sender.send(lookup);
        Ok(())
    }
}

struct Tenant {
    inbox: Arc<Inbox>,
    /// Receives the lookups that are queued in `inbox`.
    receiver: mpsc::Receiver<Lookup>,
    /// Time of the latest subscription to each scope.
    subscribed_at: BTreeMap<Arc<Scope>, Instant>,
    /// The oldest first.
    lookups: VecDeque<Lookup>,
    /// Memory of `lookups`.
    bytes: usize,
    /// Held while a search of the tenant waits or runs, so that its searches don't crowd out those of other tenants.
    search_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Default for Tenant {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel();
        let inbox = Arc::new(Inbox { scopes: ArcSwap::default(), sender, queued_bytes: AtomicUsize::new(0) });
        Self {
            inbox,
            receiver,
            subscribed_at: BTreeMap::new(),
            lookups: VecDeque::new(),
            bytes: 0,
            search_lock: Arc::default(),
        }
    }
}

impl Tenant {
    fn publish_scopes(&self) {
        self.inbox.scopes.store(Arc::new(self.subscribed_at.keys().cloned().collect()));
    }

    /// Takes the lookups out of the inbox, and evicts the oldest while they have expired or exceed `max_bytes`.
    /// `dropped` counts the lookups that are evicted before they expire.
    fn drain_and_evict(&mut self, max_bytes: usize, now: Instant, dropped: &AtomicU64) {
        let mut taken_bytes = 0;
        for lookup in self.receiver.try_iter() {
            taken_bytes += lookup.bytes();
            self.lookups.push_back(lookup);
        }
        self.inbox.queued_bytes.fetch_sub(taken_bytes, Ordering::Relaxed);
        self.bytes += taken_bytes;
        while let Some(oldest) = self.lookups.front() {
            if !has_expired(oldest.at, now) {
                if self.bytes <= max_bytes {
                    break;
                }
                dropped.fetch_add(1, Ordering::Relaxed);
            }
            self.bytes -= oldest.bytes();
            self.lookups.pop_front();
        }
    }
}

/// The recent lookups of a node.
#[derive(Default)]
pub(crate) struct RecentLookups {
    /// The inboxes of `tenants`, for access without the lock.
    inboxes: ArcSwap<BTreeMap<String, Arc<Inbox>>>,
    tenants: Mutex<BTreeMap<String, Tenant>>,
    /// Counts the lookups that were forgotten early for lack of memory.
    dropped: Arc<AtomicU64>,
}

impl RecentLookups {
    pub(crate) fn new(dropped: Arc<AtomicU64>) -> Self {
        Self { dropped, ..Self::default() }
    }

    /// Remembers the lookups in the scope of an engine from now on, for [`RETENTION`]. Returns the
    /// [`Tenant::search_lock`], which the caller must hold while it searches the tenant's prompts.
    pub(crate) fn subscribe(&self, engine: &Registration, now: Instant) -> Arc<tokio::sync::Mutex<()>> {
        let mut tenants = self.tenants.lock();
        let tenant = tenants.entry(engine.id.tenant.clone()).or_default();
        let search_lock = Arc::clone(&tenant.search_lock);
        let is_new_scope = tenant.subscribed_at.insert(Arc::new(Scope::of(engine)), now).is_none();
        if is_new_scope {
            tenant.publish_scopes();
            self.publish_inboxes(&tenants);
        }
        search_lock
    }

    /// Remembers a lookup if its scope has a subscription.
    pub(crate) fn record<B: AsRef<[u8]>>(&self, request: &LookupRequest<'_, B>, now: Instant) {
        let inboxes = self.inboxes.load();
        let Some(inbox) = inboxes.get(request.tenant) else { return };
        let scopes = inbox.scopes.load();
        let wanted = (request.model, request.scheme);
        let first = scopes.partition_point(|scope| scope.model_and_scheme() < wanted);
        // Token ids are hashed once for each block size. A request's own hashes are stored only once, which suffices
        // because `prompts` ignores the block size.
        let max_scopes = if request.block_hashes.is_empty() { MAX_BLOCK_SIZES } else { 1 };
        let matching = scopes[first..].iter().take_while(|scope| scope.model_and_scheme() == wanted);
        for scope in matching.take(max_scopes) {
            let hashes = prefix_hashes(request, scope.block_tokens);
            let has_ancestors = hashes.len() > 1;
            if has_ancestors {
                let prompt = RecentPrompt { adapter: request.adapter.into(), hashes: hashes.into() };
                let lookup = Lookup { at: now, scope: Arc::clone(scope), prompt };
                if let Err(InboxFull) = inbox.try_push(lookup, max_bytes_per_tenant(inboxes.len())) {
                    self.dropped.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }

    /// Returns the prompts that were recently looked up for an engine's tenant, model and scheme, with any block size.
    pub(crate) fn prompts(&self, engine: &Registration, now: Instant) -> Vec<RecentPrompt> {
        let mut tenants = self.tenants.lock();
        let max_bytes = max_bytes_per_tenant(tenants.len());
        let Some(tenant) = tenants.get_mut(&engine.id.tenant) else { return Vec::new() };
        tenant.drain_and_evict(max_bytes, now, &self.dropped);
        let wanted = (engine.id.model.as_str(), engine.info.scheme.as_str());
        let matching = tenant.lookups.iter().filter(|lookup| lookup.scope.model_and_scheme() == wanted);
        matching.map(|lookup| lookup.prompt.clone()).collect()
    }

    /// Forgets old lookups, and the scopes and tenants whose subscriptions have expired.
    pub(crate) fn expire(&self, now: Instant) {
        let mut tenants = self.tenants.lock();
        let max_bytes = max_bytes_per_tenant(tenants.len());
        for tenant in tenants.values_mut() {
            tenant.drain_and_evict(max_bytes, now, &self.dropped);
            tenant.subscribed_at.retain(|_, at| !has_expired(*at, now));
            tenant.publish_scopes();
        }
        tenants.retain(|_, tenant| !tenant.subscribed_at.is_empty());
        self.publish_inboxes(&tenants);
    }

    fn publish_inboxes(&self, tenants: &BTreeMap<String, Tenant>) {
        let inboxes = tenants.iter().map(|(name, tenant)| (name.clone(), Arc::clone(&tenant.inbox)));
        self.inboxes.store(Arc::new(inboxes.collect()));
    }
}

fn has_expired(at: Instant, now: Instant) -> bool {
    at + RETENTION < now
}

/// Divides the memory among the tenants that have subscriptions.
fn max_bytes_per_tenant(tenants: usize) -> usize {
    MAX_TENANT_BYTES.min(MAX_TOTAL_BYTES / tenants.max(1))
}

/// Returns the prefix hash of each block of a request, from the first source that it has: its block hashes (up to
/// the first that doesn't have the 8 bytes of a [`fingerprint`]), its token ids, or its tokenized prompt.
fn prefix_hashes<B: AsRef<[u8]>>(request: &LookupRequest<'_, B>, block_tokens: Option<NonZeroU32>) -> Vec<u64> {
    if !request.block_hashes.is_empty() {
        let hashes = request.block_hashes.iter().map_while(|hash| hash.as_ref().try_into().ok());
        return hashes.map(u64::from_be_bytes).take(MAX_CHAIN_BLOCKS).collect();
    }
    let Some(block_tokens) = block_tokens else { return Vec::new() };
    let tokens = match request.prompt {
        Prompt::Tokens(tokens) if request.token_ids.is_empty() => tokens,
        _ => request.token_ids,
    };
    if !request.has_valid_media(tokens) {
        return Vec::new();
    }
    let hashes = fingerprint::prompt_chain(request.salt_root(), tokens, request.media, block_tokens.get() as usize);
    hashes.take(MAX_CHAIN_BLOCKS).collect()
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

    #[test]
    fn remembers_only_subscribed_scopes_and_only_for_a_while() {
        let recent = RecentLookups::default();
        let now = Instant::now();
        recent.record(&lookup("t", "m"), now);
        recent.subscribe(&engine("t"), now);
        for (tenant, model) in [("t", "m"), ("t", "another"), ("another", "m")] {
            recent.record(&lookup(tenant, model), now);
        }
        assert_eq!(recent.prompts(&engine("t"), now).len(), 1);
        assert_eq!(recent.tenants.lock()["t"].lookups.len(), 1);

        recent.expire(now + 2 * RETENTION);
        assert!(recent.inboxes.load().is_empty());
        assert!(recent.tenants.lock().is_empty());
    }

    #[test]
    fn a_busy_tenant_stays_within_its_memory_and_displaces_no_other() {
        let recent = RecentLookups::default();
        let now = Instant::now();
        recent.subscribe(&engine("busy"), now);
        recent.subscribe(&engine("quiet"), now);
        recent.record(&lookup("quiet", "m"), now);
        let long = LookupRequest { block_hashes: &[[0; 8]; 10_000], ..lookup("busy", "m") };
        let capacity = MAX_TENANT_BYTES / (size_of_val(long.block_hashes) + LOOKUP_OVERHEAD_BYTES);
        // Each round overflows the inbox. The second also evicts the lookups of the first.
        let rounds = 2;
        let lookups_per_round = 60;
        for _ in 0..rounds {
            for _ in 0..lookups_per_round {
                recent.record(&long, now);
            }
            assert!(recent.inboxes.load()["busy"].queued_bytes.load(Ordering::Relaxed) <= MAX_TENANT_BYTES);
            assert_eq!(recent.prompts(&engine("busy"), now).len(), capacity);
        }
        assert_eq!(recent.prompts(&engine("quiet"), now).len(), 1);
        let kept = recent.prompts(&engine("busy"), now).len() as u64;
        assert_eq!(recent.dropped.load(Ordering::Relaxed), rounds * lookups_per_round - kept);
    }
}
