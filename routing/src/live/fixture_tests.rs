//! Reads the live state that each released version sent while it routed one chat; see `tests/fixtures/README.md`.

use crate::live::wire;
use crate::pick::Progress;
use crate::request::parse::parse;
use crate::request::prompt::Api;
use prefixd_routing_protocols::live::Update;
use prefixd_routing_protocols::live::update::Kind;
use prefixd_test_support::fixtures::{live_state_frames, releases};
use prost::Message;

#[test]
fn reads_the_live_state_of_released_versions() {
    for release in releases() {
        let mut origin = None;
        let mut assignment = None;
        let mut progress = Vec::new();
        let mut placements = Vec::new();
        let mut used_replicas = Vec::new();
        let mut models = Vec::new();
        for frame in live_state_frames(&release) {
            match Update::decode(frame.as_slice()).unwrap().kind.unwrap() {
                Kind::Synced(message) => origin = Some(message.origin),
                Kind::Assigned(message) => assignment = wire::read_assignment(message),
                Kind::Progress(message) => progress.push(wire::read_progress(message).unwrap()),
                Kind::Placements(message) => placements.extend(message.placements),
                Kind::History(message) if message.sent_tokens > 0.0 => used_replicas.push(message.engine),
                Kind::Heartbeat(message) => models.push(message.heartbeat.unwrap().model_id),
                _ => {}
            }
        }
        let assignment = assignment.unwrap();
        let request = assignment.request;
        assert_eq!(Some(request.id.origin), origin);
        assert_eq!(request.tokens, 403);
        assert_eq!(progress, [(request.id, Progress::Tracked), (request.id, Progress::Ended)]);
        assert_eq!(used_replicas, [&*assignment.replica]);
        assert!(models.contains(&"m".to_owned()));

        // Session affinity survives an upgrade only if both versions compute the same digest for a prompt.
        let chat = std::fs::read(release.join("chat.json")).unwrap();
        let prompt = parse(chat.into(), Api::Chat, None).unwrap();
        let digest = prompt.sequences[0].digests.end.digest.to_be_bytes();
        let placement = placements.iter().find(|placement| placement.digest == digest).unwrap();
        assert_eq!(placement.replica, &*assignment.replica);
    }
}
