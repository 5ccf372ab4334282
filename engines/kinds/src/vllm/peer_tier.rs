//! The address of vLLM's tier `p2p`.

use crate::description::shortened;
use crate::pages::Pages;
use crate::settings::PeerAddress;
use crate::vllm::settings::SERVER_INFO;
use prefixd_net::bounded_json::{FirstElements, Lenient};
use serde::Deserialize;

const DEFAULT_PORT: u16 = 5710;
/// Maximum number of tiers of a connector, and of connectors within `MultiConnector`.
const MAX_PARTS: usize = 8;

#[derive(Deserialize)]
struct ServerInfo {
    vllm_config: Config,
    vllm_env: Lenient<Environment>,
}

#[derive(Deserialize)]
struct Config {
    kv_transfer_config: Connector,
}

#[derive(Deserialize)]
struct Connector {
    kv_connector_extra_config: Option<Parts>,
}

#[derive(Deserialize)]
struct Parts {
    secondary_tiers: Option<FirstElements<Tier, MAX_PARTS>>,
    connectors: Option<FirstElements<Connector, MAX_PARTS>>,
}

#[derive(Deserialize)]
struct Tier {
    r#type: Lenient<String>,
    host: Option<String>,
    port: Option<u16>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
struct Environment {
    vllm_p2p_side_channel_host: Option<String>,
    vllm_p2p_side_channel_port: Option<u16>,
}

/// The address according to the settings, or the default if the engine doesn't serve its settings.
pub(super) fn address(pages: &Pages) -> Option<PeerAddress> {
    if pages.get(SERVER_INFO).is_none() {
        return Some(PeerAddress { host: None, port: DEFAULT_PORT });
    }
    let info: ServerInfo = pages.json(SERVER_INFO)?;
    let tier = peer_tier(info.vllm_config.kv_transfer_config)?;
    let environment = info.vllm_env.0.unwrap_or_default();
    Some(PeerAddress {
        host: tier.host.or(environment.vllm_p2p_side_channel_host).as_deref().map(shortened),
        port: tier.port.or(environment.vllm_p2p_side_channel_port).unwrap_or(DEFAULT_PORT),
    })
}

fn peer_tier(connector: Connector) -> Option<Tier> {
    let parts = connector.kv_connector_extra_config?;
    if let Some(connectors) = parts.connectors {
        return connectors.0.into_iter().find_map(peer_tier);
    }
    parts.secondary_tiers?.0.into_iter().find(|tier| tier.r#type.0.as_deref() == Some("p2p"))
}
