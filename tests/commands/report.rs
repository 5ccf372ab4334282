//! `prefixd report`.

use super::*;
use prefixd_harness::command_line::prefixd;

#[tokio::test(flavor = "multi_thread")]
async fn a_lookup_finds_a_reported_text_until_it_is_evicted() {
    let dir = tempfile::tempdir().unwrap();
    prefixd_test_support::model::write_model(&dir.path().join("m"));
    let server = Server::start_with(&[("tokenizer_models_dir", dir.path().to_str().unwrap())]).await;
    let address = server.bound.grpc.to_string();
    let run = async |line: &str, words: usize| {
        let text = "w1 ".repeat(words);
        let arguments: Vec<&str> = line.split(' ').chain(["--server", &address, "--text", &text]).collect();
        prefixd(&arguments).await
    };

    let report = run("report --replica r --model m", 70).await;
    assert!(report.succeeded && report.stderr.is_empty(), "{}", report.text());
    assert!(run("lookup --model m --require-match", 80).await.succeeded);
    assert!(run("report --replica r --model m --evict", 70).await.succeeded);
    assert!(!run("lookup --model m --require-match", 80).await.succeeded);

    let short = run("report --replica r --model m", 20).await;
    assert!(short.succeeded && short.stderr.contains("only 22 tokens"), "{}", short.text());
    run("report --replica r --model m", 1).await.assert_refused(&["less than one block"]);
    run("report --replica r --model other", 70).await.assert_refused(&["--tokenizer-models-dir", "\"other\""]);
    server.stop().await;
}
