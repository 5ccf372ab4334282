//! Who may call each gRPC method and each route of the internal port. A method or route without a row fails the tests.

use Caller::{AllTenants, Anybody, HttpToken, NodeCertificate, Tenant};
use prefixd_harness::cluster::{Cluster, WAIT_LIMIT, channel};
use prefixd_net::{FlagFile, IdentityFiles, client_config_from_files, tls};
use prefixd_test_support::certs::{TestCa, TestFiles};
use prost::Message;
use prost_types::{DescriptorProto, FileDescriptorSet};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tonic::codegen::http::Request;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower::ServiceExt;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Caller {
    Anybody,
    /// A token with this right for the tenant of the request.
    Tenant(&'static str),
    /// A token with this right for all tenants.
    AllTenants(&'static str),
    /// This token of the internal port.
    HttpToken(&'static str),
    /// A certificate from the CA of the node port.
    NodeCertificate,
}

const RIGHTS: &[(&str, Caller)] = &[
    ("InferenceCache/RenderTemplate", Tenant("lookup")),
    ("InferenceCache/LookupRoute", Tenant("lookup")),
    ("InferenceCache/LookupPDRoute", Tenant("lookup")),
    ("InferenceCache/GetCacheState", Tenant("lookup")),
    ("InferenceCache/StreamCacheEvents", Tenant("lookup")),
    ("InferenceCache/StreamMetrics", AllTenants("lookup")),
    ("InferenceCache/ReportCacheState", Tenant("report")),
    ("InferenceCache/PublishEvent", Tenant("report")),
    ("EngineReports/Register", Tenant("report")),
    ("EngineReports/Report", Tenant("report")),
    ("EngineReports/Heartbeat", Tenant("report")),
    ("EngineReports/FindAncestors", Tenant("report")),
    ("Gateway/Choose", Tenant("lookup")),
    ("Gateway/ReportProgress", Tenant("lookup")),
    ("ExternalProcessor/Process", Tenant("lookup")),
    ("Health/Check", Anybody),
    ("Health/Watch", Anybody),
    ("ServerReflection/ServerReflectionInfo", Anybody),
    ("Admin/Status", NodeCertificate),
    ("Admin/Digest", NodeCertificate),
    ("Admin/Sweep", NodeCertificate),
    ("Admin/GetPolicy", NodeCertificate),
    ("Admin/SetPolicy", NodeCertificate),
    ("Admin/ListTenants", NodeCertificate),
    ("Admin/ChangeTenant", NodeCertificate),
    ("Admin/Clear", NodeCertificate),
    ("Admin/ListTemplates", NodeCertificate),
    ("Admin/ChangeTemplate", NodeCertificate),
    ("Admin/ListReplicas", NodeCertificate),
    ("Admin/ListEntries", NodeCertificate),
    ("Admin/ExplainRoute", NodeCertificate),
    ("Admin/ReadJournal", NodeCertificate),
    ("Admin/ManageEngines", NodeCertificate),
    ("Admin/ListMembers", NodeCertificate),
    ("Admin/AddMember", NodeCertificate),
    ("Admin/RemoveMember", NodeCertificate),
    ("Admin/PromoteMember", NodeCertificate),
    ("Admin/UpdateMember", NodeCertificate),
    ("Admin/TransferLeader", NodeCertificate),
    ("Admin/Backup", NodeCertificate),
    ("Admin/Restore", NodeCertificate),
    ("Admin/Recover", NodeCertificate),
    ("Node/PeerStatus", NodeCertificate),
    ("Node/Promise", NodeCertificate),
    ("Node/Join", NodeCertificate),
    ("Node/AppendEntries", NodeCertificate),
    ("Node/StreamAppend", NodeCertificate),
    ("Node/Vote", NodeCertificate),
    ("Node/InstallSnapshot", NodeCertificate),
    ("Node/TransferLeader", NodeCertificate),
    ("Node/Probe", NodeCertificate),
    ("Node/Forward", NodeCertificate),
    ("Node/Subscribe", NodeCertificate),
    ("Node/Call", NodeCertificate),
    ("Node/Activity", NodeCertificate),
    ("/policy", HttpToken("policy")),
    ("/snapshot", HttpToken("controller")),
    ("/probe", HttpToken("controller")),
    ("/explain", HttpToken("controller")),
    ("/overview", HttpToken("controller")),
    ("/requests", HttpToken("controller")),
    ("/", Anybody),
    ("/page.css", Anybody),
    ("/page.js", Anybody),
    ("/index.js", Anybody),
    ("/elements.js", Anybody),
    ("/charts.js", Anybody),
    ("/uplot/uPlot.iife.min.js", Anybody),
    ("/uplot/uPlot.min.css", Anybody),
    ("/uplot/LICENSE", Anybody),
    ("/extension/{name}", Anybody),
];

/// The tenant of all requests.
const TENANT: &str = "default";
/// Each token is the text of its only right.
const TENANT_TOKENS: [&str; 9] = [
    "lookup:default",
    "lookup:other",
    "lookup:*",
    "report:default",
    "report:other",
    "report:*",
    "infer:*",
    "admin:*",
    "metrics:*",
];
const HTTP_TOKENS: [&str; 2] = ["controller", "policy"];
const PICKER_PORT: u16 = 9002;

impl Caller {
    fn of(name: &str) -> Self {
        RIGHTS.iter().find(|(listed, _)| *listed == name).unwrap_or_else(|| panic!("RIGHTS has no row for {name}")).1
    }

    fn accepts(self, token: &str) -> bool {
        match self {
            Anybody => true,
            Tenant(right) => token == format!("{right}:{TENANT}") || AllTenants(right).accepts(token),
            AllTenants(right) => token == format!("{right}:*"),
            HttpToken(expected) => token == expected,
            NodeCertificate => false,
        }
    }
}

/// No token, an unknown token, and all valid tokens.
fn all_tokens() -> impl Iterator<Item = &'static str> {
    ["", "unknown"].into_iter().chain(TENANT_TOKENS).chain(HTTP_TOKENS)
}

async fn start_secured_node() -> Cluster {
    let mut cluster = Cluster::new(1, &[]);
    cluster.enable_mutual_tls();
    let tenant_tokens = TENANT_TOKENS.map(|token| format!("{token} {token}\n")).concat();
    for (name, content) in [("tenant", tenant_tokens.as_str()), ("controller", "controller"), ("policy", "policy")] {
        let path = cluster.root().join(name);
        std::fs::write(&path, content).unwrap();
        cluster.nodes[0].flags.push(format!("--{name}-token-file={}", path.display()));
    }
    let node = &mut cluster.nodes[0];
    node.flags.push(format!("--endpoint-picker-addr={}:{PICKER_PORT}", node.host));
    node.flags.push("--endpoint-picker-tls=false".into());
    cluster.start().await;
    cluster
}

struct Method {
    package: String,
    /// `SERVICE/METHOD`.
    name: String,
    /// An encoded request that names only the tenant.
    request: Vec<u8>,
}

/// Lists the methods in the descriptors of all services.
fn methods() -> Vec<Method> {
    let descriptors = [
        prefixd_proto::DESCRIPTORS,
        prefixd_routing_protocols::DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let files = FileDescriptorSet::decode(descriptors.concat().as_slice()).unwrap().file;
    let mut messages = BTreeMap::new();
    for file in &files {
        for message in &file.message_type {
            messages.insert(format!(".{}.{}", file.package(), message.name()), message);
        }
    }
    let mut methods = Vec::new();
    for file in &files {
        for service in &file.service {
            for method in &service.method {
                let name = format!("{}/{}", service.name(), method.name());
                let request = encode_tenant(&messages, method.input_type());
                methods.push(Method { package: file.package().to_owned(), name, request });
            }
        }
    }
    methods
}

/// Encodes a message in which `tenant_id` or `update.tenant_id` is [`TENANT`].
fn encode_tenant(messages: &BTreeMap<String, &DescriptorProto>, message_type: &str) -> Vec<u8> {
    let mut encoded = Vec::new();
    for field in &messages[message_type].field {
        let value = match field.name() {
            "tenant_id" => TENANT.into(),
            "update" => encode_tenant(messages, field.type_name()),
            _ => continue,
        };
        prost::encoding::bytes::encode(field.number() as u32, &value, &mut encoded);
    }
    encoded
}

fn request_with_token(token: &str) -> tonic::codegen::http::request::Builder {
    if token.is_empty() {
        Request::builder()
    } else {
        Request::builder().header("authorization", format!("Bearer {token}"))
    }
}

/// Returns the status in the headers of the response, or `None` if the connection has failed.
async fn call(channel: &Channel, method: &Method, token: &str) -> Option<Code> {
    let frame = [&[0][..], &(method.request.len() as u32).to_be_bytes(), &method.request].concat();
    let request = request_with_token(token).method("POST").uri(format!("/{}.{}", method.package, method.name));
    let request = request.header("content-type", "application/grpc");
    let request = request.body(tonic::body::Body::new(axum::body::Body::from(frame))).unwrap();
    let response = tokio::time::timeout(WAIT_LIMIT, channel.clone().oneshot(request)).await.unwrap().ok()?;
    Some(Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code()))
}

/// Lists the routes in the sources of the internal port, because axum can't list them.
fn routes() -> BTreeSet<&'static str> {
    let mut routes = BTreeSet::new();
    for source in [include_str!("../../server/src/http/internal/mod.rs"), include_str!("../../server/src/http/page.rs")]
    {
        routes.extend(source.split('"').filter(|literal| literal.starts_with('/') && !literal.contains(' ')));
    }
    routes
}

#[test]
fn the_table_has_exactly_the_methods_and_routes() {
    let methods = methods();
    let served: BTreeSet<&str> = methods.iter().map(|method| method.name.as_str()).chain(routes()).collect();
    assert_eq!(served, RIGHTS.iter().map(|(name, _)| *name).collect());
}

#[tokio::test]
async fn each_method_accepts_only_the_tokens_with_its_right() {
    let cluster = start_secured_node().await;
    for method in methods() {
        let caller = Caller::of(&method.name);
        let port = if method.package.starts_with("envoy.") { PICKER_PORT } else { 9090 };
        let channel = channel(&cluster.nodes[0].host, port);
        for token in all_tokens() {
            let code = cluster.wait("the port", async || call(&channel, &method, token).await.ok_or(port)).await;
            let is_refused = matches!(code, Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented);
            assert_eq!(is_refused, !caller.accepts(token), "{} with {token:?}: {code:?}", method.name);
        }
    }
}

#[tokio::test]
async fn the_node_port_accepts_only_certificates_of_its_ca() {
    let cluster = start_secured_node().await;
    let node = &cluster.nodes[0];
    // A path may be absolute.
    let file = |path: &str| FlagFile { flag: "tls", path: cluster.root().join(path) };
    let connect = |identity: Option<(&str, &str)>| {
        let identity = identity.map(|(cert, key)| IdentityFiles { cert: file(cert), key: file(key) });
        let config = client_config_from_files(&file("node-tls-ca-file"), identity.as_ref()).unwrap();
        let connector = tls::connector(node.node_addr(), None, Arc::new(move || config.clone()));
        Endpoint::from_shared(format!("http://{}", node.node_addr())).unwrap().connect_with_connector_lazy(connector)
    };
    let files = TestFiles::new();
    let (foreign_cert, foreign_key) = files.pair("foreign", &TestCa::new().issue(&[&node.host]));
    let strangers = [channel(&node.host, 9091), connect(None), connect(Some((&foreign_cert, &foreign_key)))];
    let operator = connect(Some(("node-tls-cert-file", "node-tls-key-file")));
    for method in methods().iter().filter(|method| Caller::of(&method.name) == NodeCertificate) {
        for stranger in &strangers {
            assert_eq!(call(stranger, method, "admin:*").await, None, "{}", method.name);
        }
        let code = call(&operator, method, "").await;
        assert!(code.is_some_and(|code| code != Code::Unimplemented), "{}: {code:?}", method.name);
    }
}

#[tokio::test]
async fn each_route_of_the_internal_port_accepts_only_its_token() {
    let cluster = start_secured_node().await;
    let agent = ureq::Agent::config_builder().http_status_as_error(false).build().new_agent();
    for route in routes() {
        let url = format!("http://{}:8081{}", cluster.nodes[0].host, route.replace(['{', '}'], ""));
        for token in all_tokens() {
            for verb in ["GET", "POST"] {
                let request = request_with_token(token).method(verb).uri(&url).header("connection", "close");
                let status = agent.run(request.body("").unwrap()).unwrap().status().as_u16();
                let is_refused = matches!(status, 401 | 403);
                assert_eq!(is_refused, !Caller::of(route).accepts(token), "{verb} {route} with {token:?}: {status}");
            }
        }
    }
}
