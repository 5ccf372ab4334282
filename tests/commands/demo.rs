//! `prefixd demo`, the first command of the README.

use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, BufReader};

fn assert_every_node_finds_every_report(output: &str) {
    assert_eq!(output.matches("PREFIX_MATCH, engine-0 has 128 tokens").count(), 3, "{output}");
    let mut running_nodes = Vec::new();
    let mut earlier_reports = 1;
    for row in output.lines().filter(|line| line.contains(" ms ")) {
        let counts: Vec<(&str, &str)> = row.split(' ').filter_map(|cell| cell.split_once('/')).collect();
        assert!(counts.iter().all(|(found, acknowledged)| found == acknowledged), "{output}");
        let reports: u32 = counts[0].1.parse().expect("a number");
        assert!(reports > earlier_reports, "{output}");
        earlier_reports = reports;
        running_nodes.push(counts.len());
    }
    assert_eq!(running_nodes, [3, 2, 3], "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_and_hits_survive_the_kills_and_the_addresses_work() {
    let mut command = tokio::process::Command::new(prefixd_harness::binary());
    let mut demo = command.arg("demo").stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let (mut lines, mut output) = (BufReader::new(demo.stdout.take().unwrap()).lines(), String::new());
    while !output.contains("  logs ") {
        output += &(lines.next_line().await.unwrap().unwrap_or_else(|| panic!("the demo has ended:\n{output}")) + "\n");
    }
    // The length of the last line depends on TMPDIR.
    for line in output.lines().filter(|line| !line.starts_with("  logs ")) {
        assert!(line.chars().count() <= 80, "wider than a terminal: {line}");
    }
    let (index_part, router_part) = output.split_once("2. THE ROUTER").unwrap();
    assert_every_node_finds_every_report(index_part);

    let rows = router_part.lines().filter(|line| line.ends_with(" ms"));
    let shares =
        |row: &str| row.split(' ').filter_map(|word| word.strip_suffix('%')?.parse().ok()).collect::<Vec<u32>>();
    let shares: Vec<_> = rows.map(shares).collect();
    assert!(shares.len() == 3 && shares[2][0] > shares[2][1], "{output}");
    assert!(shares.iter().all(|row| (1..=row[0]).contains(&row[2])), "the estimate of round-robin:\n{output}");

    let value = |name: &str| output.lines().find_map(|line| line.trim().strip_prefix(name)).unwrap().trim();
    for (url, part) in [(value("page ").to_owned(), "<html"), (format!("{}/models", value("proxy ")), "simulated")] {
        let page = tokio::task::block_in_place(|| ureq::get(&url).call().unwrap().body_mut().read_to_string().unwrap());
        assert!(page.contains(part), "{url}: {page}");
    }
    kill_process(Pid::from_raw(demo.id().unwrap() as i32).unwrap(), Signal::INT).unwrap();
    assert!(demo.wait().await.unwrap().success());
    assert!(!Path::new(value("logs ")).exists());
}
