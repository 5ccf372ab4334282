//! The networks in which engines may be that the operator hasn't listed.

use ipnet::IpNet;
use prefixd_net::is_link_local;
use std::net::IpAddr;
use std::str::FromStr;

/// The value of `--engine-networks`. The default allows all addresses but link-local ones, where clouds serve
/// credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks(Option<Vec<Network>>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Network {
    /// The tenant for which the network is reserved.
    tenant: Option<String>,
    addresses: IpNet,
}

impl FromStr for Networks {
    type Err = String;

    /// Parses `[TENANT=]CIDR` items that are separated by commas, or `none`.
    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim() == "none" {
            return Ok(Self(Some(Vec::new())));
        }
        let mut networks = Vec::new();
        for item in items(text) {
            let (tenant, addresses) = match item.rsplit_once('=') {
                Some((tenant, addresses)) => (Some(tenant.to_owned()), addresses),
                None => (None, item),
            };
            let addresses = addresses.parse().map_err(|_| format!("{item:?} is no network"))?;
            networks.push(Network { tenant, addresses });
        }
        Ok(Self((!networks.is_empty()).then_some(networks)))
    }
}

impl Networks {
    /// True if an engine of a tenant may have this address.
    pub(super) fn allow(&self, tenant: &str, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        if ip.is_multicast() || ip.is_unspecified() {
            return false;
        }
        let Some(networks) = &self.0 else { return !is_link_local(ip) };
        let mut is_shared = false;
        let mut is_reserved = false;
        for network in networks.iter().filter(|network| network.addresses.contains(&ip)) {
            match network.tenant.as_deref() {
                Some(owner) if owner == tenant => return true,
                Some(_) => is_reserved = true,
                None => is_shared = true,
            }
        }
        is_shared && !is_reserved
    }
}

/// The items of a list that is separated by commas.
pub(crate) fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_net::BaseUrl;

    #[test]
    fn an_address_is_a_scheme_a_host_and_a_port_in_an_allowed_network() {
        for (networks, address, is_allowed) in [
            ("", "http://10.0.0.7:8000/", true),
            ("", "https://engine", true),
            ("", "http://10.0.0.7:9901/quitquitquit?x=", false),
            ("", "http://10.0.0.7:9901/quitquitquit", false),
            ("", "http://10.0.0.7:9901#", false),
            ("", "http://10.0.0.7:9901\\sleep", false),
            ("", "http://169.254.169.254", false),
            ("", "http://2852039166", false),
            ("", "http://[::ffff:169.254.169.254]", false),
            ("", "http://0.0.0.0:9901", false),
            ("10.0.0.0/8,fd00::/8", "http://[fd00::7]:1", true),
            ("10.0.0.0/8,fd00::/8", "http://127.0.0.1:1", false),
            ("none", "http://10.0.0.7:1", false),
            ("t=10.1.0.0/16", "http://10.1.0.7:1", true),
            ("10.0.0.0/8,other=10.1.0.0/16", "http://10.1.0.7:1", false),
        ] {
            let networks: Networks = networks.parse().unwrap();
            let is_in_networks = |url: BaseUrl| url.ip().is_none_or(|ip| networks.allow("t", ip));
            assert_eq!(BaseUrl::parse_without_path(address).is_ok_and(is_in_networks), is_allowed, "{address}");
        }
    }
}
