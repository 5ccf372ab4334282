//! The files with which an engine's Deployment gets a sidecar.

use super::schema::Schemas;
use super::{at, documents, text};
use serde_json::{Value, json};

const PATCH: &str = "deploy/sidecar/deployment-patch.yaml";

fn pod_template() -> Value {
    at(&documents(&text(PATCH))[0], "spec/template").clone()
}

#[test]
fn the_sidecar_is_restricted_and_keeps_its_pod_guaranteed() {
    let template = pod_template();
    let sidecar = at(&template, "spec/initContainers/0");
    for (path, expected) in [
        ("runAsNonRoot", json!(true)),
        ("allowPrivilegeEscalation", json!(false)),
        ("capabilities/drop", json!(["ALL"])),
        ("seccompProfile/type", json!("RuntimeDefault")),
    ] {
        assert_eq!(*at(&sidecar["securityContext"], path), expected, "{path}");
    }
    for resource in ["cpu", "memory"] {
        let limit = &sidecar["resources"]["limits"][resource];
        assert!(limit.is_string() && *limit == sidecar["resources"]["requests"][resource], "{resource}");
    }
}

#[test]
#[ignore = "needs a validator: .ci/install python3-jsonschema"]
fn the_files_match_their_schemas() {
    let mut template = pod_template();
    template["spec"]["containers"] = json!([{"name": "engine"}]);
    // A Job has the same template as a Deployment, whose schema isn't vendored.
    let mut objects = vec![json!({"apiVersion": "batch/v1", "kind": "Job", "spec": {"template": template}})];
    objects.extend(documents(&text("deploy/sidecar/network-policy.yaml")));
    assert_eq!(Schemas::vendored().problems(&objects), [""; 0]);
}
