//! Polls /readyz of a node until it is ready.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the node at this HTTP address is ready.
pub async fn wait(http: SocketAddr) {
    while !matches!(tokio::time::timeout(REQUEST_TIMEOUT, is_ready(http)).await, Ok(Ok(true))) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn is_ready(http: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(http).await?;
    stream.write_all(format!("GET /readyz HTTP/1.1\r\nHost: {http}\r\nConnection: close\r\n\r\n").as_bytes()).await?;
    let mut status = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut status).await?;
    Ok(status.starts_with(b"HTTP/1.") && status.ends_with(b" 200"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn waits_for_status_200() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = async {
            for answer in
                ["HTTP/1.1 503 Service Unavailable\r\n\r\n", "", "nonsense nonsense", "HTTP/1.1 200 OK\r\n\r\n"]
            {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.read(&mut [0; 256]).await;
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        };
        tokio::join!(wait(address), server);
    }
}
