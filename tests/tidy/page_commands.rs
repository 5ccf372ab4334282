//! Commands in the Markdown pages: the argument parser accepts each `prefixd …`, and those of the first pages give the output that the
//! page shows.

use crate::pages::{CodeBlock, Page, pages};
use crate::root;
use clap::Parser;
use prefixd::commands::Cli;
use std::path::Path;
use std::process::Command;

const BINARY: &str = env!("CARGO_BIN_EXE_prefixd");

/// Parts of commands that are parsed but not run, and why.
const NOT_RUN: [(&str, &str); 1] = [("Qwen/Qwen3-0.6B", "needs vLLM and a model")];

/// Commands that keep running, and what they print when they are ready.
const SERVERS: [(&str, &str); 2] = [("prefixd serve", "this node is ready"), ("prefixd dev", "nodes are ready")];

/// Command lines of a block, without comments.
fn commands(block: &CodeBlock) -> Vec<String> {
    // A backslash at the end of a line continues it.
    let text = block.text.replace("\\\n", " ");
    let lines = text.lines().map(|line| line.split(" #").next().unwrap_or_default().trim());
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect()
}

/// Arguments of `prefixd` in a command line, also in a pod or after `cargo run --`; `None` for other commands.
fn arguments(line: &str) -> Option<Vec<String>> {
    let in_pod = line.split_once(" -- prefixd ").map(|(_, rest)| rest);
    let rest = in_pod.or_else(|| line.strip_prefix("prefixd ")).or_else(|| line.strip_prefix("cargo run -- "))?;
    let end = [" | ", " < ", " > ", " &", "; "].iter().filter_map(|end| rest.find(end)).min();
    let words = format!("printf '%s\\n' {}", &rest[..end.unwrap_or(rest.len())]);
    // The reader of the runbook sets this variable.
    let output = Command::new("bash").args(["-c", &words]).env("backup", "nightly.pfbk").output().expect("bash runs");
    Some(String::from_utf8(output.stdout).expect("UTF-8").lines().map(str::to_owned).collect())
}

#[test]
fn the_argument_parser_accepts_the_commands_of_all_pages() {
    let (mut wrong, mut seen) = (Vec::new(), 0);
    for (path, page) in pages() {
        for line in page.blocks.iter().flat_map(commands) {
            let Some(arguments) = arguments(&line) else { continue };
            seen += 1;
            if let Err(error) = Cli::try_parse_from(["prefixd".to_owned()].into_iter().chain(arguments)) {
                wrong.push(format!("{}: {line}: {error}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(seen > 50, "only {seen} commands");
}

/// Readers run the commands in the checkout, and delete the data afterwards.
#[test]
fn no_page_puts_data_into_a_folder_with_sources() {
    for (path, page) in pages() {
        for line in page.blocks.iter().flat_map(commands) {
            let words: Vec<&str> = line.split([' ', '=']).collect();
            for pair in words.windows(2).filter(|pair| matches!(pair[0], "--data-dir" | "--state-dir" | "mkdir")) {
                let folder = pair[1].trim_start_matches("./");
                let has_sources = crate::CRATES.iter().any(|sources| Path::new(sources).starts_with(folder));
                assert!(!has_sources, "{}: {line}", path.display());
            }
        }
    }
}

/// Script that runs the commands of a page in order. The output of each block goes to a file with its number. A block before one with the
/// language `text` is repeated until that is its output, where `…` stands for anything: reports take a moment.
fn script(page: &Page) -> String {
    let mut script = "set -e\nip link set lo up\n".to_owned();
    for (number, block) in page.blocks.iter().enumerate().filter(|(_, block)| block.language.is_empty()) {
        let mut lines = commands(block);
        lines.retain(|line| !NOT_RUN.iter().any(|(part, _)| line.contains(part)));
        for line in &mut lines {
            if let Some((_, ready)) = SERVERS.iter().find(|(start, _)| line.starts_with(start)) {
                *line += &format!(" &\nuntil grep -q '{ready}' {number}; do sleep 0.1; done");
            }
        }
        let run = format!("{{ :\n{}\n}} >{number} 2>&1", lines.join("\n"));
        script += &match page.blocks.get(number + 1).filter(|next| next.language == "text") {
            Some(output) => {
                let text = output.text.trim().replace('\n', "\\E\\n\\Q").replace('…', "\\E[^\\0]*\\Q");
                let pattern = format!("\\Q{text}\\E");
                format!("until {run}; grep -Pqz '{pattern}' {number}; do sleep 0.1; done\n")
            }
            None => run + "\n",
        };
    }
    script
}

/// Runs the commands of a page in a network of its own, where all ports are free.
fn run(page: &Page) {
    let (folder, script) = (tempfile::tempdir().expect("a folder"), script(page));
    let binaries = Path::new(BINARY).parent().expect("a folder").display().to_string();
    let tools = root().join("target/ci-tools/bin").display().to_string();
    let path = [binaries, tools, std::env::var("PATH").expect("PATH")].join(":");
    let output = Command::new("timeout")
        .args([
            "--signal=KILL",
            "120",
            "unshare",
            "--user",
            "--map-root-user",
            "--net",
            "--pid",
            "--fork",
            "--kill-child",
        ])
        .args(["bash", "-c", &script])
        .current_dir(&folder)
        .env("PATH", path)
        .output()
        .expect("timeout runs");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!error.starts_with("unshare:"), "this test needs permission to create network namespaces: {error}");
    let read = |number: usize| std::fs::read_to_string(folder.path().join(number.to_string())).unwrap_or_default();
    let outputs: Vec<String> = (0..page.blocks.len()).map(read).collect();
    assert!(output.status.success(), "{}: {error}\n{script}\n{}", output.status, outputs.join("\n---\n"));
}

#[test]
fn the_commands_of_the_first_page_work() {
    run(&Page::read(Path::new("docs/get-started.md")));
}

#[test]
#[ignore = "needs grpcurl: .ci/install grpcurl"]
fn the_commands_of_the_api_reference_work() {
    run(&Page::read(Path::new("examples/grpcurl.md")));
}

#[test]
fn the_commands_for_a_local_index_and_its_sidecar_work() {
    let mut page = Page::read(Path::new("docs/connect-engines.md"));
    let start = page.blocks.iter().position(|block| block.text.starts_with("prefixd dev")).expect("the section exists");
    // The section starts the nodes and the engine, lists the engine, and shows the list.
    page.blocks = page.blocks.into_iter().skip(start).take(4).collect();
    run(&page);
}

#[test]
fn the_examples_of_the_readme_work_and_stop_what_they_start() {
    // `prefixd dev` runs in the foreground until Ctrl-C. The `sh` block builds prefixd, and isn't run.
    let press_ctrl_c = "kill -INT $!\nwait $!\n";
    let check_nothing_remains = "test -z \"$(jobs -pr)\"\n";
    let mut page = Page::read(Path::new("README.md"));
    let builds_again = |block: &CodeBlock| block.text.contains("cargo install") || block.text.contains("--release");
    assert!(!page.blocks.iter().any(builds_again), "the examples must use the binary of the first command");
    for text in [press_ctrl_c, check_nothing_remains] {
        page.blocks.push(CodeBlock { language: String::new(), text: text.to_owned() });
    }
    run(&page);
}

#[test]
fn the_internal_port_accepts_the_policy_document_of_the_guide() {
    let guide = Page::read(Path::new("docs/set-policies.md")).blocks;
    let document = guide.iter().find(|block| block.language == "json").expect("a document");
    let push = guide.iter().find(|block| block.text.starts_with("curl")).expect("a curl command");
    let save = format!("echo '{}' > policy.json", document.text.replace('\n', " "));
    let text = format!("{save}\nprefixd serve\n{} --fail", push.text.trim());
    let mut page = Page::default();
    page.blocks.push(CodeBlock { language: String::new(), text });
    run(&page);
}

#[test]
fn the_doctor_commands_of_the_runbook_work_with_tokens() {
    let mut text = "
        echo token-of-the-helm-test > test-token
        echo token-of-the-gateway > gateway.token
        echo token-of-the-helm-test helm-test > tokens
        echo token-of-the-gateway acme >> tokens
        prefixd serve --tenant-token-file tokens
        prefixd report --token-file gateway.token --tenant acme --replica engine-1 --tokens $(seq -s, 64)
    "
    .to_owned();
    for block in Page::read(Path::new("deploy/statefulset/README.md")).blocks {
        if block.text.contains("prefixd doctor") && block.text.contains("--token-file") {
            let (_, in_pod) = block.text.split_once(" -- ").expect("a command in a pod");
            text += &in_pod.replace("/secrets/tenants/", "");
        }
    }
    assert!(text.contains("prefixd doctor"), "the runbook has no doctor command with a token");
    let mut page = Page::default();
    page.blocks.push(CodeBlock { language: String::new(), text });
    run(&page);
}
