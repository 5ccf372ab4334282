//! Reads the data directory, the backup and the protobuf schema of each released version.

use prefixd_harness::command_line::prefixd;
use prefixd_harness::in_process::Server;
use prefixd_index::command::Command;
use prefixd_index::overrides::Action;
use prefixd_proto::inferencecache::RenderTemplateRequest;
use prefixd_storage::{DataDir, LogOptions, LogStore, PeerDisks};
use prefixd_test_support::fixtures::{self, releases, stored_formats};
use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use serde_json::Value;
use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::path::Path;
use tempfile::TempDir;

/// Number of variants that [`Command`] had in the first release, without [`Command::SetEntryWeights`]. That command
/// needs an index that is half full, and is in the recorded logs of the index.
const FIRST_COMMAND_KINDS: usize = 14;
/// The protobuf packages from which nothing may be removed.
const STABLE_PACKAGES: [&str; 2] = ["inferencecache.", "prefixd.engine."];

fn copy_data_dir(release: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    fixtures::copy_data_dir(release, copy.path());
    copy
}

async fn start(data_dir: &Path) -> Server {
    Server::start_with(&[("data_dir", data_dir.to_str().unwrap()), ("node_name", "fixture")]).await
}

async fn ctl(server: &Server, arguments: &[&str]) -> Value {
    prefixd(&[&["ctl", "--json", "--admin", &server.bound.node.to_string()], arguments].concat()).await.json()
}

/// Checks the state that never expires. The digest covers the remaining state.
async fn assert_has_tenant(server: &Server, tenant: &str) {
    let document = ctl(server, &["policy", "get"]).await["document"].take();
    assert_eq!(document["policies"][0]["namespace"], tenant);
    assert_eq!(document["policies"][0]["eviction"], "lfu");
    assert_eq!(document["tenants"][0]["maxIndexEntries"], 1_000);
    let request = RenderTemplateRequest {
        template_ref: "greeting".into(),
        variables: [("text".into(), "works".into())].into(),
        tenant_id: tenant.into(),
    };
    let response = server.client().await.render_template(request).await.unwrap().into_inner();
    assert_eq!(response.rendered_prompt, format!("{tenant} works"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_computes_the_recorded_state_from_the_data_directory() {
    for release in stored_formats() {
        let recorded: Value = serde_json::from_slice(&fs::read(release.join("digest.json")).unwrap()).unwrap();
        let copy = copy_data_dir(&release);
        let server = start(copy.path()).await;
        let computed = ctl(&server, &["digest", "--at", &recorded["index"].to_string()]).await;
        assert_eq!(computed["digest"], recorded["digest"].as_str().unwrap(), "{release:?}");
        assert_has_tenant(&server, "log").await;
        server.stop().await;
    }
}

#[tokio::test]
async fn an_unconfirmed_recovery_converts_nothing() {
    let copy = copy_data_dir(&fixtures::earlier_format("redb-identity-2"));
    let output = prefixd(&["recover", "--data-dir", copy.path().to_str().unwrap()]).await;
    assert!(!output.succeeded && output.text().contains("must convert"), "{}", output.text());
    assert!(copy.path().join("log.redb").exists());
}

#[test]
fn the_data_directory_has_every_kind_of_command() {
    for release in releases() {
        let copy = copy_data_dir(&release);
        let data_dir = DataDir::open(copy.path()).unwrap();
        let (identity, log) = data_dir.load(LogOptions::new).unwrap();
        let peer_disks = PeerDisks::read(&copy.path().join("peer_disks")).unwrap().unwrap();
        assert_eq!(Some(peer_disks.cluster_id), identity.cluster_id);
        assert_eq!(peer_disks.disks[0].node_id, identity.node_id);

        let mut kinds = HashSet::new();
        let mut actions = Vec::new();
        for record in log.read(0..u64::MAX, usize::MAX).unwrap() {
            if record.body.starts_with(b"PXCM") {
                let command = prefixd_raft::decode_command(&record.body).unwrap().command;
                kinds.insert(std::mem::discriminant(&command));
                if let Command::SetEngineOverrides(overrides) = command {
                    actions.extend(overrides.rows.into_iter().map(|row| row.action));
                }
            }
        }
        assert!(kinds.len() >= FIRST_COMMAND_KINDS, "{kinds:?}");
        assert!(actions.contains(&Action::SetRole { role: "prefill".into() }), "{actions:?}");
        assert!(actions.contains(&Action::Remove), "{actions:?}");
        assert!(actions.iter().any(|action| matches!(action, Action::Add { .. })), "{actions:?}");
        assert!(actions.iter().any(|action| matches!(action, Action::Drain { .. })), "{actions:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_the_restored_backup() {
    for release in stored_formats() {
        let backup = release.join("backup.pfbk");
        let restored = tempfile::tempdir().unwrap();
        let data_dir = restored.path().to_str().unwrap();
        // The command compares the digest of the restored state with the digest in the backup.
        let output =
            prefixd(&["restore", backup.to_str().unwrap(), "--node-name=fixture", "--data-dir", data_dir]).await;
        assert!(output.succeeded, "{}", output.text());
        let server = start(restored.path()).await;
        assert_has_tenant(&server, "snapshot").await;
        server.stop().await;
    }
}

/// Returns a line for each protobuf method, field, enum value and reserved number of this version.
fn schema() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    // Concatenated messages decode as their union.
    let descriptors = [prefixd_proto::DESCRIPTORS, prefixd_routing_protocols::DESCRIPTORS].concat();
    for file in FileDescriptorSet::decode(descriptors.as_slice()).unwrap().file {
        describe_types(file.package(), &file.message_type, &file.enum_type, &mut lines);
        for service in &file.service {
            for method in &service.method {
                let stream = |is_stream| if is_stream { "stream " } else { "" };
                let input = format!("{}{}", stream(method.client_streaming()), method.input_type());
                let output = format!("{}{}", stream(method.server_streaming()), method.output_type());
                lines.insert(format!("{}.{}/{}({input}) {output}", file.package(), service.name(), method.name()));
            }
        }
    }
    lines
}

fn describe_types(
    scope: &str,
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
    lines: &mut BTreeSet<String>,
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        for field in &message.field {
            let field_type = format!("{:?} {:?}{}", field.label(), field.r#type(), field.type_name());
            lines.insert(format!("{name}.{} = {} {field_type}", field.name(), field.number()));
        }
        for range in &message.reserved_range {
            lines.extend((range.start()..range.end()).map(|number| format!("{name} reserves {number}")));
        }
        describe_types(&name, &message.nested_type, &message.enum_type, lines);
    }
    for enumeration in enums {
        for value in &enumeration.value {
            lines.insert(format!("{scope}.{}.{} = {}", enumeration.name(), value.name(), value.number()));
        }
        for range in &enumeration.reserved_range {
            let numbers = range.start()..=range.end();
            lines.extend(numbers.map(|number| format!("{scope}.{} reserves {number}", enumeration.name())));
        }
    }
}

/// True if a line describes a field or an enum value of no stable API, and its number can't be reused: the number is
/// reserved, or the whole type is gone.
fn is_retired(line: &str, current: &BTreeSet<String>) -> bool {
    if STABLE_PACKAGES.iter().any(|package| line.starts_with(package)) {
        return false;
    }
    let Some((path, definition)) = line.split_once(" = ") else { return false };
    let (type_name, _) = path.rsplit_once('.').unwrap();
    let number = definition.split(' ').next().unwrap();
    let is_type_gone = !current.iter().any(|other| other.starts_with(&format!("{type_name}.")));
    is_type_gone || current.contains(&format!("{type_name} reserves {number}"))
}

#[test]
fn the_protobuf_schema_stays_compatible() {
    let current = schema();
    for release in releases() {
        let path = release.join("schema.txt");
        if std::env::var_os("PREFIXD_WRITE_SCHEMA").is_some() && !path.exists() {
            fs::write(&path, Vec::from_iter(current.clone()).join("\n") + "\n").unwrap();
        }
        for line in fs::read_to_string(&path).unwrap().lines() {
            let is_compatible = current.contains(line) || is_retired(line, &current);
            assert!(is_compatible, "changed or removed since {}: {line}", release.display());
        }
    }
}
