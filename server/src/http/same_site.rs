//! Protects a port without tokens from requests that a browser sends on behalf of another site.

use axum::http::HeaderMap;
use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use std::net::IpAddr;

/// Why a request may come from another site.
#[derive(Debug, thiserror::Error)]
pub(super) enum CrossSiteError {
    #[error("pages of other sites may not call this port")]
    ForeignOrigin,
    #[error("this port has no tokens, and must be called by its IP address or as localhost")]
    PublicHostName,
}

/// Checks that no page of another site has sent a request. Such a page can also point its own host name at a loopback
/// address (DNS rebinding), so a loopback port accepts only names that can't belong to another site.
pub(super) fn check(headers: &HeaderMap, listen_ip: IpAddr) -> Result<(), CrossSiteError> {
    // A header that isn't text counts as present and empty, so it passes none of the checks.
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = text(HOST.as_str());
    let is_foreign = match (text("sec-fetch-site"), text(ORIGIN.as_str())) {
        // "none" means that the user has entered the URL.
        (Some(site), _) => !matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin.split_once("://").is_none_or(|(_, authority)| Some(authority) != host),
        // Programs other than browsers send neither header.
        (None, None) => false,
    };
    if is_foreign {
        return Err(CrossSiteError::ForeignOrigin);
    }
    if listen_ip.is_loopback() && host.is_some_and(|host| !is_local_name(host)) {
        return Err(CrossSiteError::PublicHostName);
    }
    Ok(())
}

/// True for an IP address and for a name without a public domain, each with an optional port.
fn is_local_name(host: &str) -> bool {
    let Ok(authority) = host.parse::<Authority>() else { return false };
    let name = authority.host();
    let is_private = [".internal", ".localhost"].iter().any(|domain| name.ends_with(domain));
    // The names without a dot include IPv6 addresses.
    is_private || !name.contains('.') || name.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    #[derive(PartialEq)]
    enum Passes {
        Everywhere,
        ExceptOnLoopback,
        Nowhere,
    }

    #[test]
    fn only_programs_and_the_own_page_pass() {
        for (host, name, value, expected) in [
            ("127.0.0.1:8081", "accept", "*/*", Passes::Everywhere),
            ("host.docker.internal:8080", "accept", "*/*", Passes::Everywhere),
            ("[::1]:8081", "sec-fetch-site", "none", Passes::Everywhere),
            ("localhost:8081", "origin", "http://localhost:8081", Passes::Everywhere),
            ("localhost:8081", "origin", "http://localhost:3000", Passes::Nowhere),
            ("localhost:8081", "origin", "null", Passes::Nowhere),
            ("localhost:8081", "sec-fetch-site", "cross-site", Passes::Nowhere),
            ("page.test:8081", "sec-fetch-site", "same-origin", Passes::ExceptOnLoopback),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(HOST, HeaderValue::from_static(host));
            headers.insert(name, HeaderValue::from_static(value));
            let passes_on = |ip: [u8; 4]| check(&headers, IpAddr::from(ip)).is_ok();
            assert_eq!(passes_on([127, 0, 0, 1]), expected == Passes::Everywhere, "{headers:?}");
            assert_eq!(passes_on([0, 0, 0, 0]), expected != Passes::Nowhere, "{headers:?}");
        }
    }
}
