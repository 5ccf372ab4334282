//! Files of a model's folder: their version, and the chat templates and special tokens in them.

use crate::LoadError;
use prefixd_net::read_text;
use serde_json::Value;
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs::File, io};
use xxhash_rust::xxh3::{Xxh3DefaultBuilder, xxh3_64_with_seed};

/// Name of the template for requests with tools. Without it, the default template renders them.
pub(super) const TOOL_USE_TEMPLATE: &str = "tool_use";
/// Name of the template for all other requests.
pub(super) const DEFAULT_TEMPLATE: &str = "default";
/// Maximum size of a file of a model.
const MAX_FILE_BYTES: usize = 1 << 30;

pub(super) const TOKENIZER: &str = "tokenizer.json";
const CONFIG: &str = "tokenizer_config.json";
const TOKENS_MAP: &str = "special_tokens_map.json";
const TEMPLATE: &str = "chat_template.jinja";
const TEMPLATE_WITH_TOOLS: &str = "additional_chat_templates/tool_use.jinja";
const TEMPLATE_CONFIG: &str = "chat_template.json";
/// All files that a model is loaded from.
const ALL_FILES: [&str; 6] = [TOKENIZER, CONFIG, TOKENS_MAP, TEMPLATE, TEMPLATE_WITH_TOOLS, TEMPLATE_CONFIG];

/// Chat templates and special tokens of a model.
#[derive(Debug, Default)]
pub(super) struct ModelFiles {
    /// Sources of the templates by name.
    pub(super) templates: HashMap<String, String>,
    pub(super) special_tokens: Vec<SpecialToken>,
}

/// A token that templates refer to by name.
#[derive(Debug)]
pub(super) struct SpecialToken {
    /// Name of the variable, such as `bos_token`.
    pub(super) name: String,
    pub(super) text: String,
}

impl ModelFiles {
    /// Reads the files of a folder. Each may be missing. If several define the same name, the first one wins.
    pub(super) fn read(folder: &Path) -> Result<Self, LoadError> {
        let mut files = Self::default();
        files.add_template_file(DEFAULT_TEMPLATE, &folder.join(TEMPLATE))?;
        files.add_template_file(TOOL_USE_TEMPLATE, &folder.join(TEMPLATE_WITH_TOOLS))?;
        let config = read_json(&folder.join(CONFIG))?.unwrap_or_default();
        files.add_templates(&config);
        // transformers prefers this older file, unless the configuration lists the added tokens.
        if config.get("added_tokens_decoder").is_none()
            && let Some(map) = read_json(&folder.join(TOKENS_MAP))?
        {
            files.add_special_tokens(&map);
            files.add_special_tokens(&map["extra_special_tokens"]);
        }
        files.add_special_tokens(&config);
        files.add_special_tokens(&config["extra_special_tokens"]);
        if let Some(config) = read_json(&folder.join(TEMPLATE_CONFIG))? {
            files.add_templates(&config);
        }
        Ok(files)
    }

    fn add_template_file(&mut self, name: &str, path: &Path) -> Result<(), LoadError> {
        if let Some(source) = read(path)? {
            self.add_template(name, &source);
        }
        Ok(())
    }

    /// Adds the `chat_template` of a configuration, which is either one source or a list of named sources.
    fn add_templates(&mut self, config: &Value) {
        match &config["chat_template"] {
            Value::String(source) => self.add_template(DEFAULT_TEMPLATE, source),
            Value::Array(templates) => {
                for template in templates {
                    if let Some(name) = template["name"].as_str()
                        && let Some(source) = template["template"].as_str()
                    {
                        self.add_template(name, source);
                    }
                }
            }
            _ => {}
        }
    }

    /// Adds a template, unless an earlier one has the same name.
    fn add_template(&mut self, name: &str, source: &str) {
        self.templates.entry(name.to_owned()).or_insert_with(|| source.to_owned());
    }

    /// Adds the fields named `*_token`. Each is either a string or an object with the string in `content`.
    fn add_special_tokens(&mut self, config: &Value) {
        let Some(fields) = config.as_object() else { return };
        for (name, token) in fields {
            if name.ends_with("_token")
                && self.special_tokens.iter().all(|known| known.name != *name)
                && let Some(text) = token.as_str().or_else(|| token["content"].as_str())
            {
                self.special_tokens.push(SpecialToken { name: name.clone(), text: text.to_owned() });
            }
        }
    }
}

/// Returns a number that changes when a file of a model is written or replaced. It reads no file.
pub(super) fn stamp(folder: &Path) -> u64 {
    let versions = ALL_FILES.map(|name| {
        let file = folder.join(name).metadata().ok()?;
        Some((file.ino(), file.len(), file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()))
    });
    Xxh3DefaultBuilder.hash_one((folder, versions))
}

/// Returns a hash of the contents of a model's files.
pub(super) fn digest(folder: &Path) -> Result<u64, LoadError> {
    let mut digest = 0;
    for name in ALL_FILES {
        digest = xxh3_64_with_seed(read(&folder.join(name))?.unwrap_or_default().as_bytes(), digest);
    }
    Ok(digest)
}

/// Reads a file of a model.
pub(super) fn read_file(path: &Path) -> io::Result<String> {
    read_text(File::open(path)?, MAX_FILE_BYTES)
}

/// Reads a file; `None` if it doesn't exist.
fn read(path: &Path) -> Result<Option<String>, LoadError> {
    match read_file(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(LoadError::new(path, error)),
    }
}

fn read_json(path: &Path) -> Result<Option<Value>, LoadError> {
    let Some(text) = read(path)? else { return Ok(None) };
    serde_json::from_str(&text).map(Some).map_err(|error| LoadError::new(path, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_tokens_come_from_the_same_files_as_in_transformers() {
        for (config, expected) in [
            ("{}", "<map>"),
            (r#"{"bos_token": "<config>"}"#, "<map>"),
            (r#"{"bos_token": "<config>", "added_tokens_decoder": {}}"#, "<config>"),
        ] {
            let folder = tempfile::tempdir().unwrap();
            std::fs::write(folder.path().join("tokenizer_config.json"), format!("\u{feff}{config}")).unwrap();
            let map = r#"{"bos_token": {"content": "<map>"}}"#;
            std::fs::write(folder.path().join("special_tokens_map.json"), map).unwrap();
            let tokens = ModelFiles::read(folder.path()).unwrap().special_tokens;
            assert_eq!(tokens.iter().map(|token| token.text.as_str()).collect::<Vec<_>>(), [expected], "{config}");
        }
    }
}
