//! Command lines and variables in the manifests exist in `--help`, and `prefixd serve --check`
//! accepts the settings of the nodes.

use super::{at, items, of_kind, text};
use serde_json::Value;
use std::collections::BTreeMap;
use std::process::Command;

const BINARY: &str = env!("CARGO_BIN_EXE_prefixd");

/// The binary, without the settings of this process.
fn prefixd() -> Command {
    let mut command = Command::new(BINARY);
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("PREFIXD_")) {
        command.env_remove(name);
    }
    command
}

/// The help of a command; `None` if there is no such command.
fn help(path: &[&str]) -> Option<Help> {
    let output = prefixd().args(path).arg("--help").output().expect("the binary runs");
    let text = String::from_utf8(output.stdout).expect("UTF-8");
    let known =
        output.status.success() && text.contains(&format!("Usage: prefixd {}", path.join(" ")).trim_end().to_owned());
    known.then(|| {
        let lists = text.split("\n\n").filter(|section| section.to_lowercase().contains("commands:\n"));
        let commands = lists.flat_map(str::lines);
        let commands = commands.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let commands = commands.filter(|name| !name.is_empty()).map(str::to_owned).collect();
        Help { commands, flat: text.split_whitespace().collect::<Vec<_>>().join(" ") }
    })
}

struct Help {
    commands: Vec<String>,
    /// The text on one line, with single spaces.
    flat: String,
}

impl Help {
    fn has_flag(&self, flag: &str) -> bool {
        self.flat.split(' ').any(|word| word == flag)
    }

    fn flag_takes_value(&self, flag: &str) -> bool {
        self.flat.contains(&format!("{flag} <"))
    }

    fn has_variable(&self, name: &str) -> bool {
        self.flat.contains(&format!("[env: {name}="))
    }

    fn takes_arguments(&self) -> bool {
        self.flat.contains(" Arguments: ")
    }
}

/// Checks a command line. Returns the help of the command and of the commands above it.
fn check_command(arguments: &[String]) -> Result<Vec<Help>, String> {
    let mut path: Vec<&str> = Vec::new();
    let mut helps = vec![help(&[]).ok_or("prefixd --help fails")?];
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let newest = helps.last().expect("at least one");
        if argument.starts_with("--") {
            let (flag, joined) = argument.split_once('=').map_or((argument.as_str(), None), |(f, v)| (f, Some(v)));
            let owner = helps.iter().rev().find(|help| help.has_flag(flag));
            let owner = owner.ok_or(format!("prefixd {} has no {flag}", path.join(" ")))?;
            if joined.is_none() && owner.flag_takes_value(flag) {
                rest.next().ok_or(format!("{flag} needs a value"))?;
            }
        } else if newest.commands.iter().any(|command| command == argument) {
            path.push(argument);
            helps.push(help(&path).ok_or(format!("prefixd {} --help fails", path.join(" ")))?);
        } else if !newest.takes_arguments() {
            return Err(format!("prefixd {} has no command {argument:?}", path.join(" ")));
        }
    }
    Ok(helps)
}

/// Containers of the pods that a document creates.
fn containers(document: &Value) -> Vec<&Value> {
    let pod = super::pods::pod(document);
    let lists = ["initContainers", "containers"].map(|list| pod.map_or(&Value::Null, |pod| &pod[list]));
    lists.into_iter().flat_map(items).collect()
}

fn words(value: &Value) -> Vec<String> {
    items(value).iter().map(|word| word.as_str().expect("an argument is a string").to_owned()).collect()
}

/// Asserts that the binary has the commands, flags and variables of all its containers.
pub(super) fn assert_flags_exist(documents: &[Value]) {
    let own = documents.iter().flat_map(containers).filter(|one| one["image"].to_string().contains("prefixd:"));
    for container in own {
        let mut helps = check_command(&words(&container["args"])).expect("a valid command");
        // Other commands in a node's pod read the pod's variables too.
        if container["args"][0] == "serve" {
            helps.extend([help(&["ctl"]), help(&["doctor"])].into_iter().flatten());
        }
        let variables = items(&container["env"]).iter().filter_map(|variable| variable["name"].as_str());
        for variable in variables.filter(|name| name.starts_with("PREFIXD_")) {
            assert!(helps.iter().any(|help| help.has_variable(variable)), "{}: {variable}", container["name"]);
        }
    }
}

#[test]
fn flags_and_variables_of_the_rendered_file_exist() {
    assert_flags_exist(&super::rendered());
}

#[test]
fn finds_problems_in_command_lines() {
    let check = |line: &str| check_command(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()).map(|_| ());
    assert_eq!(check("serve --data-dir=/data --check"), Ok(()));
    assert_eq!(check("ctl --admin a:1 --timeout 5 digest --at 3"), Ok(()));
    assert_eq!(check("serve --data-dirs=/data"), Err("prefixd serve has no --data-dirs".into()));
    assert_eq!(check("ctl --admin a:1 digests"), Err("prefixd ctl has no command \"digests\"".into()));
    assert_eq!(check("serve now"), Err("prefixd serve has no command \"now\"".into()));
}

#[test]
fn the_story_runs_every_section_of_the_runbook() {
    let (page, script) = (text("deploy/statefulset/README.md"), text("tests/cluster/story.py"));
    let steps = page.lines().take_while(|line| *line != "## When an alert fires");
    let steps: Vec<_> = steps.filter_map(|line| line.strip_prefix("## ")).collect();
    assert!(steps.len() >= 8, "{steps:?}");
    let untested: Vec<_> = steps.iter().filter(|step| !script.contains(&format!("\"{step}\""))).collect();
    assert!(untested.is_empty(), "story.py has no step {untested:?}");
}

#[test]
fn the_debian_package_starts_with_the_defaults_which_run_the_index_alone() {
    let settings: toml::Table = text("deploy/debian/prefixd.toml").parse().expect("TOML");
    assert!(settings.is_empty(), "{settings:?}");
}

/// Writes the files that the secrets of the chart hold.
fn write_secrets(folder: &std::path::Path) {
    let key = rcgen::generate_simple_self_signed(vec!["prefixd-0.prefixd-nodes".to_owned()]).expect("a certificate");
    for port in ["node", "clients", "controller", "engine", "tenants"] {
        let folder = folder.join(port);
        std::fs::create_dir_all(&folder).expect("a folder");
        for (name, content) in
            [("tls.crt", key.cert.pem()), ("ca.crt", key.cert.pem()), ("tls.key", key.signing_key.serialize_pem())]
        {
            std::fs::write(folder.join(name), content).expect("a file");
        }
    }
    for (path, content) in [("engine/key", "0123456789abcdef"), ("tenants/tokens", "0123456789abcdef0123 *")] {
        std::fs::write(folder.join(path), content).expect("a file");
    }
    for audience in ["policy-tokens", "controller-tokens"] {
        let token = format!("{audience}-of-a-test-0123456789abcdef\n");
        std::fs::write(folder.join("controller").join(audience), token).expect("a file");
    }
}

/// Settings of the first node of a StatefulSet, as `serve --check` prints them.
pub(super) fn checked_settings(documents: &[Value]) -> BTreeMap<String, String> {
    let folder = tempfile::tempdir().expect("a folder");
    write_secrets(folder.path());
    let set = of_kind(documents, "StatefulSet")[0];
    let container = at(set, "spec/template/spec/containers/0");
    let mut command = prefixd();
    // The mounted secrets and the volume are in the temporary folder.
    let root = format!("{}/", folder.path().display());
    for variable in items(&container["env"]) {
        let (Some(name), Some(value)) = (variable["name"].as_str(), variable["value"].as_str()) else { continue };
        command.env(name, value.replace("/secrets/", &root).replace("/data/", &root));
    }
    // These files stand in for the CA and the token of the pod's service account.
    command.env("PREFIXD_TOKEN_REVIEW_CA_FILE", folder.path().join("node/ca.crt"));
    command.env("PREFIXD_TOKEN_REVIEW_TOKEN_FILE", folder.path().join("engine/key"));
    let file = documents.iter().find_map(|document| document["data"]["prefixd.toml"].as_str());
    std::fs::write(folder.path().join("prefixd.toml"), file.expect("a settings file")).expect("a file");
    for word in words(&container["args"]) {
        command.arg(word.replace("$(POD_NAME)", "prefixd-0").replace("/settings/", &root));
    }
    let output = command.arg("--check").output().expect("the binary runs");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "serve --check: {error}");
    let shown = String::from_utf8(output.stdout).expect("UTF-8");
    let shown: toml::Table = shown.parse().expect("TOML");
    shown.into_iter().map(|(key, value)| (key, value.as_str().map_or(value.to_string(), str::to_owned))).collect()
}
