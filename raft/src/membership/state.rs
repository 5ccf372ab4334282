//! The state that the files of [`crate::membership`] share. They add their own methods to [`MembershipState`].

use crate::context::Context;
use crate::environment;
use crate::membership::bootstrap_decision::NodeIdentity;
use crate::membership::bootstrap_loop::Bootstrapper;
use crate::membership::bootstrap_state::BootstrapState;
use crate::membership::files::IdentityFiles;
use crate::membership::peer_calls::{PeerCalls, promise_from_wire, promise_to_wire};
use crate::membership::peers::PromiseAnswer;
use crate::transport::limits::call_timeout;
use prefixd_proto::node as wire;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

/// Membership of this node in a cluster and, on the leader, changes of the cluster's membership.
pub(crate) struct MembershipState {
    pub(crate) context: Arc<Context>,
    pub(crate) bootstrap_state: Arc<BootstrapState<IdentityFiles>>,
    /// Held during a membership change: there is one at a time.
    pub(crate) change_lock: Arc<tokio::sync::Mutex<()>>,
    /// Set while this disk is known not to be a member.
    pub(super) removal: watch::Sender<Option<Removal>>,
}

/// The removal of this disk from its cluster.
pub(super) struct Removal {
    /// The explanation for the operator.
    pub(super) reason: String,
    pub(super) detected_at: Instant,
}

impl MembershipState {
    pub(crate) fn new(context: Arc<Context>, bootstrap_state: BootstrapState<IdentityFiles>) -> Self {
        Self {
            context,
            bootstrap_state: Arc::new(bootstrap_state),
            change_lock: Arc::default(),
            removal: watch::Sender::new(None),
        }
    }

    /// Name, peers and bootstrap mode of this node.
    fn node_identity(&self) -> NodeIdentity {
        let config = &self.context.config;
        NodeIdentity::new(&config.node_name, &config.peers, config.bootstrap)
    }

    /// Returns the loops with which this node creates, joins or rejoins a cluster.
    pub(crate) fn bootstrapper(&self) -> Bootstrapper<PeerCalls, IdentityFiles> {
        let context = &self.context;
        Bootstrapper {
            identity: self.node_identity(),
            peers: context.config.peers.clone(),
            addr: context.advertise_addr.clone(),
            state: self.bootstrap_state.clone(),
            net: PeerCalls { context: context.clone() },
            call_timeout: call_timeout(&context.config.timing),
            waiting: context.waiting.clone(),
        }
    }

    /// Answers a peer that wants to create a cluster with this node.
    pub(crate) async fn answer_promise(&self, request: wire::PromiseRequest) -> Result<wire::PromiseResponse, Status> {
        let promise = request.promise.ok_or_else(|| Status::invalid_argument("the request has no promise"))?;
        let promise = promise_from_wire(promise).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let identity = self.node_identity();
        let state = self.bootstrap_state.clone();
        let answer = environment::spawn_blocking(move || state.answer_promise(&identity, &promise)).await;
        let answer = answer.map_err(|error| Status::internal(error.to_string()))?;
        Ok(match answer {
            PromiseAnswer::Promised => wire::PromiseResponse { promised: true, ..Default::default() },
            PromiseAnswer::Refused { reason, held } => {
                wire::PromiseResponse { promised: false, reason, held: held.as_ref().map(promise_to_wire) }
            }
        })
    }
}
