//! The file of `--tenant-token-file`. Each line is `TOKEN [RIGHT:]TENANT,… [OPTION=VALUE]…`, and a token on several
//! lines has the rights of all of them. docs/secure-a-cluster.md explains the rights and the options. The rights and
//! options of one token form its [`Key`]. Each key is a *client* of its own, unless keys share the option `name`.

use crate::auth::token_file::{LineError, TokenFileError, check_token, token_lines};
use crate::auth::{TokenHash, token_hash};
use prefixd_net::keys::{self, ANY_TENANT, ClientId, Key, Right, TenantSecrets, keyed_salt};
use std::collections::{HashMap, HashSet};
use std::num::NonZeroU16;
use std::sync::Arc;

/// Maximum tokens in the file.
const MAX_TOKENS: usize = 100_000;
/// Maximum tenants in the file, summed over its lines.
const MAX_TENANTS: usize = 1_000_000;
const LOWEST_PRIORITY: u8 = 0;

/// Content of the token file. Keyed by hash, so that the time of a lookup reveals nothing about the tokens.
#[derive(Debug, Default)]
pub struct KeysByToken(HashMap<TokenHash, Arc<Key>>);

impl KeysByToken {
    /// Parses the content of the token file.
    ///
    /// # Errors
    /// There are too many tokens, or an invalid line. The error never contains a token.
    pub fn parse(content: &[u8]) -> Result<Self, TokenFileError> {
        let mut keys = HashMap::new();
        let mut tenant_count = 0;
        let mut secrets = Vec::new();
        for (number, line) in token_lines(content)? {
            let (token, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
            let in_line = |source| TokenFileError::Line { number, source };
            check_token(token).map_err(in_line)?;
            let key = keys.entry(token_hash(token)).or_insert_with_key(|token_hash| {
                secrets.push((*token_hash, keys::hash(&[b"salt", token.as_bytes()])));
                new_key(token)
            });
            tenant_count += add_line(key, rest).map_err(in_line)?;
            if keys.len() > MAX_TOKENS || tenant_count > MAX_TENANTS {
                return Err(TokenFileError::TooManyTokensOrTenants {
                    max_tokens: MAX_TOKENS,
                    max_tenants: MAX_TENANTS,
                });
            }
        }
        mark_rivals(&mut keys);
        if !has_several_inferring_tenants(&keys) {
            for key in keys.values_mut() {
                key.tenant_secrets = None;
            }
        }
        make_salts_secret(&mut keys, &secrets);
        assign_default_priority(&mut keys);
        Ok(Self(keys.into_iter().map(|(hash, key)| (hash, Arc::new(key))).collect()))
    }

    /// True if the file has no token, and so admits nobody.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, hash: &TokenHash) -> Option<&Arc<Key>> {
        self.0.get(hash)
    }
}

/// Records in each key whether several clients may send inference requests, and so compete for the engines.
fn mark_rivals(keys: &mut HashMap<TokenHash, Key>) {
    let inferring = keys.values().filter(|key| key.tenants.contains_key(&Right::Infer));
    let clients: HashSet<ClientId> = inferring.map(|key| key.client).collect();
    for key in keys.values_mut() {
        key.has_rivals = clients.len() > 1;
    }
}

/// True if more than one tenant may send inference requests, so that their prompts may meet in an engine's cache.
fn has_several_inferring_tenants(keys: &HashMap<TokenHash, Key>) -> bool {
    let tenants = keys.values().filter_map(|key| key.tenants.get(&Right::Infer)).flatten();
    let tenants: HashSet<&str> = tenants.map(|tenant| &**tenant).collect();
    tenants.len() > 1 || tenants.contains(ANY_TENANT)
}

/// Derives each salt from the first token of the file that infers with it. All nodes then have the same salts, which
/// change only with that token. `secrets` has the secret of each token, in the order of the file.
fn make_salts_secret(keys: &mut HashMap<TokenHash, Key>, secrets: &[(TokenHash, u128)]) {
    let mut of_texts = HashMap::new();
    let mut of_tenants = TenantSecrets::default();
    for (token_hash, secret) in secrets {
        let Some(key) = keys.get_mut(token_hash) else { continue };
        let Some(tenants) = key.tenants.get(&Right::Infer) else { continue };
        if let Some(text) = key.salt.take() {
            key.salt = Some(Arc::clone(of_texts.entry(text).or_insert_with_key(|text| keyed_salt(*secret, text))));
        } else if key.tenant_secrets.is_some() {
            for tenant in tenants {
                of_tenants.0.entry(tenant.clone()).or_insert(*secret);
            }
        }
    }
    let of_tenants = Arc::new(of_tenants);
    for secrets in keys.values_mut().filter_map(|key| key.tenant_secrets.as_mut()) {
        secrets.clone_from(&of_tenants);
    }
}

/// If any key has a priority, all keys need one: a key without could outrank the others through the priority header.
fn assign_default_priority(keys: &mut HashMap<TokenHash, Key>) {
    if keys.values().any(|key| key.priority.is_some()) {
        for key in keys.values_mut() {
            key.priority.get_or_insert(LOWEST_PRIORITY);
        }
    }
}

/// Returns a key without rights. Its name is empty until [`add_line`] has read its first line.
fn new_key(token: &str) -> Key {
    Key {
        client: ClientId::of_token(token),
        shares_engines: true,
        tenant_secrets: Some(Arc::default()),
        ..Key::default()
    }
}

/// Adds the tenants and the options of a line to a key, and returns the number of tenants.
fn add_line(key: &mut Key, text: &str) -> Result<usize, LineError> {
    let mut tenant_words = Vec::new();
    for word in text.split_whitespace().take_while(|word| !word.starts_with('#')) {
        match word.split_once('=') {
            Some((option, value)) => set_option(key, option, value)?,
            None => tenant_words.push(word),
        }
    }
    if tenant_words.is_empty() {
        return Err(LineError::NoTenant);
    }
    // The list may have spaces around its commas.
    let list = tenant_words.join(" ");
    for item in list.split(',') {
        let (rights, tenant) = parse_item(item.trim())?;
        // A key without the option `name` is named after its first tenant.
        if key.name.is_empty() {
            key.name = tenant.into();
        }
        for right in rights {
            key.tenants.entry(*right).or_default().insert(tenant.into());
        }
    }
    Ok(list.split(',').count())
}

fn set_option(key: &mut Key, option: &str, value: &str) -> Result<(), LineError> {
    match option {
        "name" if !value.is_empty() => {
            key.name = value.into();
            key.client = ClientId::of_name(value);
        }
        "salt" if !value.is_empty() => key.salt = Some(value.into()),
        "cache" if value == "shared" => key.tenant_secrets = None,
        "engines" if value == "own" => key.shares_engines = false,
        "weight" => key.weight = Some(value.parse::<NonZeroU16>().map_err(|_| LineError::InvalidWeight)?),
        "priority" => key.priority = Some(value.parse().map_err(|_| LineError::InvalidPriority)?),
        _ => return Err(LineError::InvalidOption),
    }
    Ok(())
}

/// Returns the rights that the `RIGHT` of an item grants.
fn rights_named(name: &str) -> Option<&'static [Right]> {
    match name {
        "infer" => Some(&[Right::Infer]),
        // A key that may ask for an engine may also reach it through the proxy.
        "lookup" => Some(&[Right::Infer, Right::Lookup]),
        "report" => Some(&[Right::Report]),
        "admin" => Some(&[Right::Admin]),
        "metrics" => Some(&[Right::Metrics]),
        _ => None,
    }
}

/// Parses one `[RIGHT:]TENANT` item.
fn parse_item(item: &str) -> Result<(&'static [Right], &str), LineError> {
    let (rights, tenant): (&[Right], _) = match item.split_once(':') {
        Some((name, tenant)) => (rights_named(name).ok_or(LineError::UnknownRight)?, tenant),
        // `TOKEN metrics` would otherwise grant the default rights for a tenant named "metrics".
        None if rights_named(&item.to_ascii_lowercase()).is_some() => {
            return Err(LineError::RightWithoutTenant);
        }
        None => (&[Right::Infer, Right::Lookup, Right::Report], item),
    };
    if rights.contains(&Right::Metrics) && tenant != ANY_TENANT {
        return Err(LineError::MetricsForOneTenant);
    }
    if tenant.is_empty() {
        return Err(LineError::EmptyTenant);
    }
    if tenant.contains(' ') {
        return Err(LineError::SpaceInTenant);
    }
    Ok((rights, tenant))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `None` for an unknown token.
    fn allows(keys: &KeysByToken, token: &str, tenant: &str, right: Right) -> Option<bool> {
        Some(keys.get(&token_hash(token))?.allows(right, tenant))
    }

    #[test]
    fn parses_a_token_and_its_tenants_per_line() {
        let keys = KeysByToken::parse(b"# gateways\na t1, t2 # not, t4\nb *\na\tt3\n").unwrap();
        for (token, tenant, allowed) in [
            ("a", "t1", Some(true)),
            ("a", "t2", Some(true)),
            ("a", "t3", Some(true)),
            ("a", "t4", Some(false)),
            ("a", "", Some(false)),
            ("b", "anyone", Some(true)),
            ("c", "t1", None),
        ] {
            assert_eq!(allows(&keys, token, tenant, Right::Report), allowed, "{token} {tenant}");
        }
    }

    #[test]
    fn lines_may_end_in_any_way() {
        for end in ["\n", "\r\n", "\r"] {
            let parse = |lines: &[&str]| KeysByToken::parse(lines.join(end).as_bytes());
            let keys = parse(&["# gateways", "a t", "", "b t", ""]).unwrap();
            assert!(["a", "b"].iter().all(|token| keys.get(&token_hash(token)).is_some()), "{end:?}");
            assert!(matches!(parse(&["a t", "", "b"]), Err(TokenFileError::Line { number: 3, .. })), "{end:?}");
        }
    }

    #[test]
    fn a_file_may_have_no_token() {
        assert!(KeysByToken::parse(b"# a t\n").unwrap().is_empty());
    }

    #[test]
    fn limits_the_number_of_tokens() {
        let content: String = (0..=MAX_TOKENS).map(|number| format!("token-{number} t\n")).collect();
        let result = KeysByToken::parse(content.as_bytes());
        assert!(matches!(result, Err(TokenFileError::TooManyTokensOrTenants { .. })));
    }

    #[test]
    fn a_key_has_a_weight_and_a_priority() {
        let keys = KeysByToken::parse(b"a t weight=3 priority=7\nb t").unwrap();
        let [a, b] = ["a", "b"].map(|token| keys.get(&token_hash(token)).unwrap());
        assert_eq!(a.weight, NonZeroU16::new(3));
        assert_eq!(a.priority, Some(7));
        assert_eq!(b.priority, Some(0));
    }

    #[test]
    fn only_clients_that_may_infer_are_rivals() {
        for (content, has_rivals) in [("a t\nb t", true), ("a t\nb report:t", false)] {
            let keys = KeysByToken::parse(content.as_bytes()).unwrap();
            assert_eq!(keys.get(&token_hash("a")).unwrap().has_rivals, has_rivals, "{content}");
        }
    }

    #[test]
    fn tenants_have_salts_only_if_several_may_infer() {
        for (content, expected) in [
            ("a t\nb t", false),
            ("a t\nb report:u,admin:*", false),
            ("a t\nb infer:u", true),
            ("a t,u", true),
            ("a infer:*", true),
            ("a t cache=shared\nb u", false),
            ("a t\nb u cache=shared", true),
        ] {
            let keys = KeysByToken::parse(content.as_bytes()).unwrap();
            assert_eq!(keys.get(&token_hash("a")).unwrap().tenant_secrets.is_some(), expected, "{content}");
        }
    }

    /// The salt with which a token infers for the tenant `t`.
    fn salt(content: &str, token: &str) -> Arc<str> {
        let keys = KeysByToken::parse(content.as_bytes()).unwrap();
        let key = keys.get(&token_hash(token)).unwrap();
        key.salt.clone().unwrap_or_else(|| key.tenant_secrets.as_ref().unwrap().salt("t"))
    }

    #[test]
    fn a_salt_depends_on_the_first_token_that_infers_with_it_and_on_no_other() {
        let of_tenant = salt("a t\nz u", "a");
        for (content, token) in [
            ("y u\na t\nb t", "b"),
            ("y report:t\nx t salt=s\nw t cache=shared\na t\nz u", "a"),
            ("any infer:*\na t", "any"),
        ] {
            assert_eq!(salt(content, token), of_tenant, "{content}");
        }
        assert_ne!(salt("b t\nz u", "b"), of_tenant);
        assert_ne!(salt("any infer:*", "any"), salt("other infer:*", "other"));

        let of_text = salt("a t salt=s", "a");
        assert_eq!(salt("y report:t salt=s\na t salt=s\nb u salt=s", "b"), of_text);
        assert_ne!(salt("b t salt=s", "b"), of_text);
        assert_ne!(salt("a t salt=other", "a"), of_text);
    }

    #[test]
    fn a_named_right_replaces_the_default_rights_for_one_tenant() {
        let keys = KeysByToken::parse(b"gateway lookup:*\nsidecar report:t,u").unwrap();
        assert_eq!(allows(&keys, "gateway", "t", Right::Lookup), Some(true));
        assert_eq!(allows(&keys, "gateway", "t", Right::Report), Some(false));
        assert_eq!(allows(&keys, "sidecar", "t", Right::Lookup), Some(false));
        assert_eq!(allows(&keys, "sidecar", "t", Right::Report), Some(true));
        assert_eq!(allows(&keys, "sidecar", "u", Right::Lookup), Some(true));
        assert_eq!(allows(&keys, "sidecar", "u", Right::Report), Some(true));
    }

    #[test]
    fn tokens_with_the_same_name_are_one_client() {
        let keys = KeysByToken::parse(b"a t name=x salt=s\nb infer:t name=x engines=own\nc infer:t\nd t").unwrap();
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|token| keys.get(&token_hash(token)).unwrap());
        assert_eq!(a.client, b.client);
        assert_ne!(c.client, d.client);
        assert_eq!(&*a.name, "x");
        assert_eq!(&*c.name, "t");
        assert!(a.salt.is_some() && b.salt.is_none());
        assert!(a.shares_engines);
        assert!(!b.shares_engines);
    }

    #[test]
    fn rejects_invalid_files_without_quoting_a_token() {
        for (content, part) in [
            ("a t\nsecret", "line 2 has no tenant"),
            ("secret t,,u", "line 1 has an empty tenant"),
            ("secret name=a", "line 1 has no tenant"),
            ("a t secret=1", "line 1 has an invalid option"),
            ("a t salt=", "line 1 has an invalid option"),
            ("a t cache=own", "cache=shared"),
            ("a t weight=0", "a weight outside"),
            ("a t weight=1.5", "a weight outside"),
            ("a t priority=256", "a priority outside"),
            ("a metrics:t", "metrics:*"),
            ("a metric:*", "unknown right"),
            ("a Admin:t", "unknown right"),
            ("a metrics", "without its tenant"),
            ("a infer:t salt:secret", "a space within"),
            ("a # t", "has no tenant"),
        ] {
            let error = KeysByToken::parse(content.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
