//! `prefixd top`.

use super::*;
use clap::Parser;
use prefixd::commands::{Cli, Command};

#[tokio::test(flavor = "multi_thread")]
async fn top_asks_the_internal_port() {
    let server = Server::start().await;
    let closed = ports::reserve_addr();
    // The public port has no overview.
    for (address, code) in [(server.bound.internal, 0), (server.bound.http, 1), (closed, 1)] {
        let line = ["prefixd", "top", "--once", "--internal", &address.to_string()];
        let Command::Top(args) = Cli::try_parse_from(line).unwrap().command else { panic!("not top") };
        let exit_code = prefixd::commands::run(Command::Top(args)).await;
        assert_eq!(format!("{exit_code:?}"), format!("{:?}", std::process::ExitCode::from(code)), "{address}");
    }
    server.stop().await;
}
