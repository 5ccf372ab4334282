//! Reads any bytes as what a gateway sends to the endpoint picker: as a TLS handshake, as records after a valid
//! handshake, and as HTTP/2 frames. Checks that TLS delivers only what the client has encrypted, and that the
//! rewriting of `:authority` doesn't depend on the sizes of reads.

use prefixd_net::{ALPN_GRPC, Identity, unverified_client_config};
use prefixd_routing_protocols::authority::LenientAuthority;
use prefixd_routing_protocols::tls_any_name::AnyNameConfig;
use std::sync::LazyLock;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex, join, sink};
use tokio_rustls::TlsConnector;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

static CONFIG: LazyLock<AnyNameConfig> = LazyLock::new(|| {
    AnyNameConfig::new(Identity::self_signed("picker").expect("a certificate"), None).expect("a configuration")
});

/// Tests one input: the size of reads, and the bytes.
pub fn run(data: &[u8]) {
    let Some((size, bytes)) = data.split_first() else { return };
    let read_bytes = usize::from(*size) + 1;
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(async {
        assert!(CONFIG.clone().accept(join(bytes, sink())).await.is_err(), "a handshake can't be replayed");
        assert_eq!(decrypted(bytes, read_bytes).await, bytes);
        let frames = [PREFACE, bytes].concat();
        let at_once = rewritten(&frames, frames.len()).await;
        let in_pieces = rewritten(&frames, read_bytes).await;
        // An error may end either of them earlier.
        assert!(at_once.starts_with(&in_pieces) || in_pieces.starts_with(&at_once));
        assert!(at_once.len() <= frames.len());
    });
}

/// Sends bytes through TLS, and then again without encryption. Returns what the server has read.
async fn decrypted(bytes: &[u8], read_bytes: usize) -> Vec<u8> {
    let (client, server) = duplex(read_bytes + 32);
    let send = async move {
        let connector = TlsConnector::from(unverified_client_config(ALPN_GRPC));
        let mut stream = connector.connect("picker".try_into().expect("a name"), client).await.expect("a handshake");
        stream.write_all(bytes).await.expect("an open connection");
        stream.flush().await.expect("an open connection");
        stream.read_u8().await.expect("a receipt");
        _ = stream.get_mut().0.write_all(bytes).await;
    };
    let receive = async move {
        let mut stream = CONFIG.clone().accept(server).await.expect("a handshake");
        let mut received = vec![0; bytes.len()];
        stream.read_exact(&mut received).await.expect("all bytes");
        stream.write_u8(0).await.expect("an open connection");
        stream.flush().await.expect("an open connection");
        _ = stream.read_to_end(&mut received).await;
        received
    };
    tokio::join!(send, receive).1
}

async fn rewritten(frames: &[u8], read_bytes: usize) -> Vec<u8> {
    let (mut client, server) = duplex(read_bytes);
    let send = async move { client.write_all(frames).await };
    let receive = async move {
        let mut received = Vec::new();
        _ = LenientAuthority::new(server).read_to_end(&mut received).await;
        received
    };
    tokio::join!(send, receive).1
}
