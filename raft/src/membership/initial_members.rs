//! The first membership of a new cluster.
//!
//! The first membership contains no addresses, because it must be identical on all founders, whose peer lists may
//! differ in their addresses. The first leader then adds the addresses that it uses. A node that joins later can
//! therefore reach all members, even if its own `--peers` lists only some.

use crate::consensus::instance::Raft;
use crate::member::Member;
use crate::membership::commit::{self, CommitError};
use crate::membership::promise::Promise;
use crate::membership::raft_metrics::is_changing;
use crate::membership::state::MembershipState;
use crate::types::{MemberNode, TypeConfig, current_members};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{Fatal, InitializeError, RaftError};
use std::collections::BTreeMap;

impl MembershipState {
    /// Adds the addresses that this leader knows to members that have none. The caller holds the change lock.
    pub(super) async fn record_missing_addresses(&self, raft: &Raft) -> Result<(), CommitError> {
        let metrics = raft.metrics().borrow_watched().clone();
        if metrics.state != ServerState::Leader || is_changing(&metrics) {
            return Ok(());
        }
        let config = &self.context.config;
        let mut updated_nodes = BTreeMap::new();
        for mut member in current_members(&metrics).into_iter().filter(|member| !member.has_addr()) {
            if member.node_id == metrics.id
                && let Some(own_addr) = &config.advertise_addr
            {
                member.addr.clone_from(own_addr);
            }
            // An address in the peer list takes precedence.
            member.addr = self.context.dialer.addr(&member.name, &member.addr);
            if member.has_addr() {
                updated_nodes.insert(member.node_id, MemberNode { name: member.name, addr: member.addr });
            }
        }
        if updated_nodes.is_empty() {
            return Ok(());
        }
        commit::update_nodes(raft, updated_nodes).await
    }
}

/// Raft couldn't be initialized.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InitialMembersError {
    #[error("Raft did not accept the initial members: {0}")]
    NotAccepted(#[source] Box<RaftError<TypeConfig, InitializeError<TypeConfig>>>),
    #[error("Raft did not store the initial members: {0}")]
    NotStored(#[source] Box<Fatal<TypeConfig>>),
}

/// Initializes Raft with the members of a promise, unless that has been done. Afterwards the log is on the disk, and
/// the promise is no longer needed.
pub(crate) async fn initialize_raft(raft: &Raft, promise: &Promise) -> Result<(), InitialMembersError> {
    let node = |Member { node_id, name, addr, .. }| (node_id, MemberNode { name, addr });
    let members: BTreeMap<u64, MemberNode> = promise.as_members().into_iter().map(node).collect();
    match raft.initialize(members).await {
        // NotAllowed: the log or the vote shows that Raft was initialized before.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
        Err(error) => return Err(InitialMembersError::NotAccepted(Box::new(error))),
    }
    // `initialize` returns before the log entry is durable. openraft handles the next call only after it has stored its
    // vote, which is written after the entry, so an empty call waits for both.
    raft.with_raft_state(|_| ()).await.map_err(|error| InitialMembersError::NotStored(Box::new(error)))
}
