//! Large answers: GetCacheState and lookups that match many replicas. They are encoded at once and count against the
//! byte budget until they are sent. All callers of GetCacheState share one answer while the index doesn't change.

use crate::grpc::GrpcContext;
use crate::grpc::call_bytes::AnswerBytes;
use crate::grpc::caller::Caller;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use prefixd_proto::inferencecache::GetCacheStateRequest;
use prefixd_proto::lookups;
use prost::Message;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::codegen::http::{HeaderMap, HeaderValue};

/// Response extension: the message to send instead of the response's own.
#[derive(Clone)]
pub(super) struct EncodedAnswer(Arc<CountedAnswer>);

/// An encoded message with its gRPC prefix.
struct CountedAnswer {
    frame: Vec<u8>,
    _held: AnswerBytes,
}

impl AsRef<[u8]> for EncodedAnswer {
    fn as_ref(&self) -> &[u8] {
        &self.0.frame
    }
}

impl EncodedAnswer {
    /// Response body with this message. The message is shared and not copied.
    pub(super) fn into_body(self) -> Body {
        body(Bytes::from_owner(self))
    }
}

/// Encodes a message with its gRPC prefix: a flag, which is 0 without compression, and the length.
pub(super) fn encode(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(5 + length);
    frame.push(0);
    frame.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    message.encode_raw(&mut frame);
    frame
}

/// Body of a successful response with one encoded message.
pub(super) fn body(frame: Bytes) -> Body {
    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    Body::new(Full::new(frame).with_trailers(async move { Some(Ok(trailers)) }))
}

/// Tenant and model.
type StateKey = (String, String);

/// Answers to GetCacheState that are being sent, with the version of the state that they show.
#[derive(Default)]
pub(super) struct CacheStates(Mutex<HashMap<StateKey, (u64, Weak<CountedAnswer>)>>);

impl CacheStates {
    fn at(&self, key: &StateKey, version: u64) -> Option<EncodedAnswer> {
        let answers = self.0.lock();
        let (_, answer) = answers.get(key).filter(|(at, _)| *at == version)?;
        answer.upgrade().map(EncodedAnswer)
    }

    fn insert(&self, key: StateKey, version: u64, answer: &EncodedAnswer) {
        let mut answers = self.0.lock();
        answers.retain(|_, (_, answer)| answer.strong_count() > 0);
        answers.insert(key, (version, Arc::downgrade(&answer.0)));
    }
}

impl GrpcContext {
    /// Encodes an answer and counts it against the byte budget.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED if the caller already holds too much.
    pub(super) fn encode_answer(&self, message: &impl Message, caller: Caller) -> Result<EncodedAnswer, Status> {
        let held = AnswerBytes::new(self.call_bytes.clone(), caller, message.encoded_len())?;
        Ok(EncodedAnswer(Arc::new(CountedAnswer { frame: encode(message), _held: held })))
    }

    /// Handles GetCacheState.
    pub(super) fn cache_state(&self, request: GetCacheStateRequest, caller: Caller) -> Result<EncodedAnswer, Status> {
        let view = self.node.view();
        // Read first, so that the answer shows at least this version.
        let version = view.status().applied_index + view.heartbeat_count();
        let key = (request.tenant_id, request.model_id);
        if let Some(answer) = self.cache_states.at(&key, version) {
            return Ok(answer);
        }
        let answer = self.encode_answer(&lookups::cache_state(view.cache_state(&key.0, &key.1)), caller)?;
        self.cache_states.insert(key, version, &answer);
        Ok(answer)
    }
}
