//! The policy file of a running node, and policies set through the admin API.

use super::*;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{GetPolicyRequest, SetPolicyRequest};
use std::path::Path;

/// Minimum of matched tokens in the current policy of tenant t.
fn minimum_matched_tokens(server: &Server) -> Option<i32> {
    server.running.node.view().policies().policies.get("t")?.minimum_matched_tokens
}

fn write_policy(path: &Path, minimum: u32) {
    let text = format!("version: 7\npolicies:\n- {{namespace: t, minimumMatchedTokens: {minimum}}}\n");
    replace(path, &text);
}

/// Replaces a file atomically, as editors and Kubernetes do.
fn replace(path: &Path, text: &str) {
    let draft = path.with_extension("draft");
    std::fs::write(&draft, text).unwrap();
    std::fs::rename(draft, path).unwrap();
}

#[tokio::test]
async fn the_policy_file_applies_and_pushes_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("policy.yaml");
    write_policy(&path, 1);
    let server = Server::start_with(&[("policy_file", path.to_str().unwrap())]).await;
    wait_until("the file is applied", async || minimum_matched_tokens(&server) == Some(1)).await;
    write_policy(&path, 2);
    wait_until("the changed file is applied", async || minimum_matched_tokens(&server) == Some(2)).await;
    // A check of the file begins only after the proposal of the previous check has been applied.
    let invalid = "prefixd_policy_file_contents_total{result=\"bad\"}";
    let mut applied = Vec::new();
    for checks in 1..=3 {
        replace(&path, &format!("version: {}", 10 + checks));
        let is_counted = async || server.metric(invalid).await == Some(f64::from(checks));
        wait_until("the invalid content is counted", is_counted).await;
        applied.push(server.running.node.applied_index());
    }
    assert_eq!(applied[0], applied[2], "unchanged policies must not be proposed again");
    assert_eq!(minimum_matched_tokens(&server), Some(2));
    let (status, _, body) = server.internal("POST", "/policy", r#"{"version":7}"#).await;
    assert_eq!((status, minimum_matched_tokens(&server)), (409, Some(2)));
    assert!(body.contains("--policy-source=file"), "{body}");
    server.stop().await;
}

#[tokio::test]
async fn the_admin_api_reads_and_replaces_the_policy_set() {
    let server = Server::start().await;
    let node = format!("http://{}", server.bound.node);
    let mut admin = AdminClient::new(Endpoint::from_shared(node).unwrap().connect().await.unwrap());
    let empty = admin.get_policy(GetPolicyRequest {}).await.unwrap().into_inner();
    assert!(empty.source == "push" && empty.document.contains("\"policies\":[]"), "{empty:?}");
    for invalid in ["", "{}", r#"{"version":7,"x":1}"#, r#"{"version":7} x"#, r#"[7,null,null]"#] {
        let error = admin.set_policy(SetPolicyRequest { document: invalid.into() }).await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::InvalidArgument, "{invalid}");
    }
    let long = format!("{{\"version\":7}}{}", " ".repeat(1 << 20));
    let error = admin.set_policy(SetPolicyRequest { document: long }).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::InvalidArgument);
    let document = r#"{"version":7,"policies":[{"namespace":"t","minimumMatchedTokens":5}]}"#.to_owned();
    let index = admin.set_policy(SetPolicyRequest { document }).await.unwrap().into_inner().index;
    assert_eq!(minimum_matched_tokens(&server), Some(5));
    let set = admin.get_policy(GetPolicyRequest {}).await.unwrap().into_inner();
    assert!(set.applied_index >= index && set.document.contains("\"minimumMatchedTokens\":5"), "{set:?}");
    let (status, _, body) = server.internal("POST", "/policy", &set.document).await;
    assert_eq!(status, 204, "{body}");
    server.stop().await;
}
