//! Engines that are Kubernetes pods. The server crate watches the pods and publishes them to the router.

use crate::pick::Role;
use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// The labels with the role of a pod. The first one takes precedence.
pub const ROLE_LABELS: [&str; 2] = ["prefixd.io/role", "llm-d.ai/role"];

/// The engines of each [`PodSource`], by its [`PodSource::text`].
pub type FoundPods = ArcSwap<BTreeMap<String, Vec<PodEngine>>>;

/// An item of `--engines` that stands for pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodSource {
    /// The item as the operator wrote it.
    pub text: String,
    /// Namespace of the pods.
    pub namespace: String,
    /// Which of its pods are engines.
    pub selection: Selection,
}

/// How pods are selected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    /// By their labels.
    Labels(PodSelector),
    /// By the InferencePool of this name.
    InferencePool(String),
}

/// Labels that pods must have, and their ports, each of which is an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodSelector {
    /// A label selector of Kubernetes, such as `app=vllm,tier=gpu`.
    pub labels: String,
    /// HTTP ports.
    pub ports: Vec<u16>,
}

/// One port of a pod that is ready and isn't terminating.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PodEngine {
    /// IP address and port.
    pub address: SocketAddr,
    /// Distinguishes the pod from an earlier one with the same address.
    pub pod: Arc<str>,
    /// The value of one of the [`ROLE_LABELS`].
    pub role_label: Option<String>,
}

impl PodEngine {
    /// The role according to the label; `None` if the value is unknown. llm-d's values also name the encoding of
    /// images.
    pub(super) fn role(&self) -> Option<Role> {
        match self.role_label.as_deref()?.trim_start_matches("encode-") {
            "prefill-decode" => Some(Role::Both),
            name => name.parse().ok(),
        }
    }
}

impl PodSource {
    /// Parses `pods://NAMESPACE:PORT?LABEL=VALUE&…` or `inferencepool://NAMESPACE/NAME`; `None` for other schemes.
    pub(super) fn parse(text: &str) -> Option<Result<Self, String>> {
        let (parts, format) = match text.split_once("://")? {
            ("pods", rest) => (by_labels(rest), "pods://NAMESPACE:PORT?LABEL=VALUE&…"),
            ("inferencepool", rest) => (by_inference_pool(rest), "inferencepool://NAMESPACE/NAME"),
            _ => return None,
        };
        let parts = parts.filter(|(namespace, _)| is_name(namespace));
        let source =
            parts.map(|(namespace, selection)| Self { text: text.into(), namespace: namespace.into(), selection });
        Some(source.ok_or_else(|| format!("{text:?} is not {format}")))
    }
}

fn by_labels(text: &str) -> Option<(&str, Selection)> {
    let (place, labels) = text.split_once('?')?;
    let (namespace, port) = place.split_once(':')?;
    let is_label = |label: &str| {
        label.split_once('=').is_some_and(|(key, value)| key.split('/').all(is_name) && value.bytes().all(is_in_name))
    };
    let selector = PodSelector { labels: labels.replace('&', ","), ports: vec![port.parse().ok()?] };
    labels.split('&').all(is_label).then_some((namespace, Selection::Labels(selector)))
}

fn by_inference_pool(text: &str) -> Option<(&str, Selection)> {
    let (namespace, name) = text.split_once('/')?;
    is_name(name).then(|| (namespace, Selection::InferencePool(name.into())))
}

/// True for a text of letters, digits, '-', '_' and '.' that isn't empty.
pub(crate) fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(is_in_name)
}

fn is_in_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_both_kinds_and_rejects_the_rest() {
        let selection = |text| PodSource::parse(text).unwrap().map(|source| (source.namespace, source.selection));
        let selector = PodSelector { labels: "app=vllm,a.io/b=".into(), ports: vec![80] };
        assert_eq!(selection("pods://ml:80?app=vllm&a.io/b="), Ok(("ml".into(), Selection::Labels(selector))));
        assert_eq!(selection("inferencepool://ml/a"), Ok(("ml".into(), Selection::InferencePool("a".into()))));
        for wrong in ["pods://ml:80", "pods://ml:80?", "pods://ml?a=b", "pods://:80?a=b", "inferencepool://ml/a/b"] {
            assert!(selection(wrong).is_err(), "{wrong}");
        }
        assert_eq!(PodSource::parse("http://ml:80"), None);
    }
}
