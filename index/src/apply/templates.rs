//! Applies changes of prompt templates.

use crate::apply::Index;
use crate::digest;
use crate::limits::MAX_TEMPLATES;
use crate::template::{Template, TemplateChange, TemplateId};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Index {
    /// Sets or removes a template. Setting the same text again keeps the revision. An invalid change is ignored, and so
    /// is a new template beyond [`MAX_TEMPLATES`].
    pub(crate) fn change_template(&mut self, log_index: u64, change: &TemplateChange) {
        let templates = self.tables.templates.load();
        let has_effect = match (templates.get(&change.id), &change.text) {
            (Some(old), Some(text)) => old.text != *text,
            (None, Some(_)) => templates.len() < MAX_TEMPLATES,
            (Some(_), None) => true,
            (None, None) => false,
        };
        if has_effect && change.check().is_ok() {
            let new = change.text.clone().map(|text| Template { id: change.id.clone(), text, revision: log_index });
            self.replace_template(&change.id, new);
        }
    }

    /// Stores `new` under `id`, or removes the template if `new` is `None`. Updates the digest.
    pub(crate) fn replace_template(&mut self, id: &TemplateId, new: Option<Template>) {
        let mut templates = BTreeMap::clone(&self.tables.templates.load());
        if let Some(old) = templates.remove(id) {
            self.digest = self.digest.wrapping_sub(digest::template(&old));
        }
        if let Some(new) = new {
            self.digest = self.digest.wrapping_add(digest::template(&new));
            templates.insert(id.clone(), Arc::new(new));
        }
        self.tables.templates.store(Arc::new(templates));
    }
}
