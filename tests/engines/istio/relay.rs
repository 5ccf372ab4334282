//! A relay between Envoy and a picker that delays random TLS records, as lost packets do.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

const DELAYED_SHARE: f64 = 0.05;
/// Much longer than the engines take for a response.
const MAX_DELAY_MS: u64 = 100;

/// Starts a relay to a port of a host, and returns its own port on that host.
pub async fn start(host: String, port: u16, seed: u64) -> u16 {
    let listener = TcpListener::bind((host.as_str(), 0)).await.unwrap();
    let own_port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((envoy, _)) = listener.accept().await {
            let (from_envoy, to_envoy) = envoy.into_split();
            let (from_picker, to_picker) = TcpStream::connect((host.as_str(), port)).await.unwrap().into_split();
            tokio::spawn(copy_records(from_envoy, to_picker, seed));
            tokio::spawn(copy_records(from_picker, to_envoy, !seed));
        }
    });
    own_port
}

async fn copy_records(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, seed: u64) -> io::Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    to.as_ref().set_nodelay(true)?;
    loop {
        let mut header = [0; 5];
        from.read_exact(&mut header).await?;
        let mut payload = vec![0; u16::from_be_bytes([header[3], header[4]]).into()];
        from.read_exact(&mut payload).await?;
        to.write_all(&header).await?;
        if rng.random_bool(DELAYED_SHARE) {
            tokio::time::sleep(Duration::from_millis(rng.random_range(..MAX_DELAY_MS))).await;
        }
        to.write_all(&payload).await?;
    }
}
