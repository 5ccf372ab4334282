//! Files of a model's folder, apart from the tokenizer: chat templates and special tokens.

use crate::LoadError;
use serde_json::Value;
use std::path::Path;
use std::{fs, io};

/// Name of the template for requests with tools. Without it, the default template renders them.
pub(super) const TOOL_USE: &str = "tool_use";
pub(super) const DEFAULT: &str = "default";

/// Chat templates and special tokens of a model.
#[derive(Debug, Default)]
pub(super) struct ModelFiles {
    /// Names and sources of the templates. Of equal names the first counts.
    pub(super) templates: Vec<(String, String)>,
    /// Names and texts of the special tokens.
    pub(super) special_tokens: Vec<(String, String)>,
}

impl ModelFiles {
    /// Reads the files of a folder. Each may be missing.
    pub(super) fn read(folder: &Path) -> Result<Self, LoadError> {
        let mut files = Self::default();
        files.add_template_file(DEFAULT, &folder.join("chat_template.jinja"))?;
        files.add_template_file(TOOL_USE, &folder.join("additional_chat_templates/tool_use.jinja"))?;
        if let Some(config) = read_json(&folder.join("tokenizer_config.json"))? {
            files.add_templates(&config);
            files.add_special_tokens(&config);
            files.add_special_tokens(&config["extra_special_tokens"]);
        }
        if let Some(config) = read_json(&folder.join("chat_template.json"))? {
            files.add_templates(&config);
        }
        Ok(files)
    }

    fn add_template_file(&mut self, name: &str, path: &Path) -> Result<(), LoadError> {
        self.templates.extend(read(path)?.map(|source| (name.to_owned(), source)));
        Ok(())
    }

    fn add_templates(&mut self, config: &Value) {
        match &config["chat_template"] {
            Value::String(source) => self.templates.push((DEFAULT.into(), source.clone())),
            Value::Array(templates) => {
                let templates = templates.iter().filter_map(|template| {
                    Some((template["name"].as_str()?.to_owned(), template["template"].as_str()?.to_owned()))
                });
                self.templates.extend(templates);
            }
            _ => {}
        }
    }

    fn add_special_tokens(&mut self, config: &Value) {
        let tokens = config.as_object().into_iter().flatten().filter_map(|(name, token)| {
            let text = token.as_str().or_else(|| token["content"].as_str())?;
            name.ends_with("_token").then(|| (name.clone(), text.to_owned()))
        });
        self.special_tokens.extend(tokens);
    }
}

fn read(path: &Path) -> Result<Option<String>, LoadError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(LoadError::new(path, error)),
    }
}

fn read_json(path: &Path) -> Result<Option<Value>, LoadError> {
    let text = read(path)?;
    text.map(|text| serde_json::from_str(&text).map_err(|error| LoadError::new(path, error))).transpose()
}
