//! URLs of HTTP servers, and checks of their IP addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::str::FromStr;
use url::{Position, Url};

/// URL of an HTTP server: `http` or `https`, a host, a port, and an optional path prefix. It has no credentials, query
/// or fragment.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BaseUrl {
    url: Url,
    /// The address that clients connect to, instead of resolving the host.
    address: Option<SocketAddr>,
    /// See [`BaseUrl::for_engines_only`].
    is_for_engines_only: bool,
}

/// Why a text is not a valid [`BaseUrl`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum UrlError {
    #[error("{text:?} is no URL: {source}")]
    Syntax { text: String, source: url::ParseError },
    /// The URL has another scheme, credentials, a query or a fragment.
    #[error("{text:?}: use http://HOST:PORT or https://HOST:PORT")]
    Unsupported { text: String },
    #[error("{text:?} has a path: use http://HOST:PORT")]
    HasPath { text: String },
}

impl FromStr for BaseUrl {
    type Err = UrlError;

    /// Parses a URL. Without a scheme it is `http`.
    fn from_str(text: &str) -> Result<Self, UrlError> {
        let url = if text.contains("://") { Url::parse(text) } else { Url::parse(&format!("http://{text}")) };
        let url = url.map_err(|source| UrlError::Syntax { text: text.to_owned(), source })?;
        let has_other_parts =
            !url.username().is_empty() || url.password().is_some() || url.query().is_some() || url.fragment().is_some();
        if has_other_parts || !matches!(url.scheme(), "http" | "https") {
            return Err(UrlError::Unsupported { text: text.to_owned() });
        }
        Ok(Self { url, address: None, is_for_engines_only: false })
    }
}

/// True for a link-local address. Clouds serve credentials at such addresses, so no engine may have one by default.
pub fn is_link_local(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// True for an address of this machine.
pub fn is_local(ip: IpAddr) -> bool {
    // The kernel routes to a local address from that same address.
    ip.is_loopback() || source_ip_for(ip).is_ok_and(|source| source == ip)
}

/// Returns the address from which this machine would send to `destination`.
fn source_ip_for(destination: IpAddr) -> std::io::Result<IpAddr> {
    let any: IpAddr = if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    // Connecting a UDP socket sends nothing, so the port is arbitrary.
    socket.connect((destination, 1))?;
    Ok(socket.local_addr()?.ip())
}

impl From<SocketAddr> for BaseUrl {
    /// URL of a server without TLS.
    fn from(address: SocketAddr) -> Self {
        // A URL can't have the scope of an IPv6 address.
        let address = SocketAddr::new(address.ip(), address.port());
        let url = Url::parse(&format!("http://{address}")).expect("an address is a valid host and port");
        Self { url, address: None, is_for_engines_only: false }
    }
}

impl BaseUrl {
    /// Parses the address of a registered engine. A path is rejected, because whoever registers the engine could use it
    /// to direct requests to any route of a server.
    ///
    /// # Errors
    /// The text is not a URL, or has a path.
    pub fn parse_without_path(text: &str) -> Result<Self, UrlError> {
        let url: Self = text.parse()?;
        if url.path().is_empty() { Ok(url) } else { Err(UrlError::HasPath { text: text.to_owned() }) }
    }

    /// The same URL, served at one address of its host. The host remains the `Host` header and the TLS server name.
    /// A URL whose host is an IP address stays unchanged.
    #[must_use]
    pub fn at(&self, address: SocketAddr) -> Self {
        let address = self.ip().is_none().then_some(address);
        Self { address, ..self.clone() }
    }

    /// The same URL, for an engine that the operator hasn't listed. Requests to it have the header
    /// `x-prefixd-for-engines-only`, which every HTTP port of prefixd refuses.
    #[must_use]
    pub fn for_engines_only(self) -> Self {
        Self { is_for_engines_only: true, ..self }
    }

    /// See [`BaseUrl::for_engines_only`].
    pub(crate) fn is_for_engines_only(&self) -> bool {
        self.is_for_engines_only
    }

    /// The address of [`BaseUrl::at`]; `None` if the host is an IP address, or clients resolve it.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Value of the `Host` header: the host, and the port unless it is the default of the scheme.
    pub fn authority(&self) -> &str {
        self.url.authority()
    }

    /// True if the server uses TLS.
    pub fn is_https(&self) -> bool {
        self.url.scheme() == "https"
    }

    /// Host name or IP address, an IPv6 address in brackets.
    pub fn host(&self) -> &str {
        self.url.host_str().expect("an HTTP URL has a host")
    }

    /// The host as an IP address; `None` if it is a name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.host().trim_start_matches('[').trim_end_matches(']').parse().ok()
    }

    /// Port, or the default of the scheme.
    pub fn port(&self) -> u16 {
        self.url.port_or_known_default().expect("HTTP has a default port")
    }

    /// Path without a slash at its end; empty if there is none.
    pub fn path(&self) -> &str {
        self.url.path().trim_end_matches('/')
    }

    /// The same server without a path.
    pub(crate) fn without_path(&self) -> Self {
        let mut server = self.clone();
        server.url.set_path("");
        server
    }

    /// True if only programs on the same machine can reach the server.
    pub fn is_loopback(&self) -> bool {
        self.host() == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// True if the URL leads every caller to the caller's own machine: its host is loopback, `0.0.0.0` or `::`.
    pub fn means_own_machine(&self) -> bool {
        let ip = self.ip().map(|ip| ip.to_canonical());
        self.is_loopback() || ip.is_some_and(|ip| ip.is_loopback() || ip.is_unspecified())
    }

    /// Appends the path of a request to [`BaseUrl::path`], and percent-encodes it and the query.
    pub(crate) fn request_target(&self, path: &str, query: Option<&str>) -> String {
        let mut url = self.url.clone();
        url.set_path(&[self.path(), path].concat());
        url.set_query(query);
        url[Position::BeforePath..].to_owned()
    }
}

impl fmt::Display for BaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.url.as_str().trim_end_matches('/'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_hosts_and_ports() {
        for (text, expected) in [
            ("http://10.0.0.7:8000", Some(("10.0.0.7", 8000))),
            ("http://10.0.0.7:8000/v1", Some(("10.0.0.7", 8000))),
            ("engine-0.engines:30000", Some(("engine-0.engines", 30000))),
            ("http://[fd00::7]:8000/", Some(("[fd00::7]", 8000))),
            ("http://[fd00::7]", Some(("[fd00::7]", 80))),
            ("https://engine", Some(("engine", 443))),
            ("http://:8000", None),
            ("engine:port", None),
            ("ftp://engine", None),
            ("http://user@engine", None),
            ("http://engine/quit?x=", None),
            ("", None),
        ] {
            let url = text.parse::<BaseUrl>().ok();
            assert_eq!(url.as_ref().map(|url| (url.host(), url.port())), expected, "{text}");
        }
    }
}
