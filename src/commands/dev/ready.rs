//! Polls /readyz of a node until it is ready.

use prefixd_net::BaseUrl;
use prefixd_net::http_client::{HttpClient, StatusCode};
use std::net::SocketAddr;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the node at this HTTP address is ready.
pub async fn wait(http: SocketAddr) {
    let client = HttpClient::default();
    let server = BaseUrl::from(http);
    while !client.get(&server, "/readyz").status(REQUEST_TIMEOUT).await.is_ok_and(|status| status == StatusCode::OK) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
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
