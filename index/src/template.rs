//! Prompt templates of tenants. The index only stores their text; the gRPC server renders them.

use crate::limits::{MAX_ID_BYTES, MAX_TEMPLATE_BYTES, RESERVED_TENANT, is_valid_name};
use serde::{Deserialize, Serialize};

/// Identifies a template.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TemplateId {
    /// Tenant whose requests can use the template.
    pub tenant: String,
    /// Name of the template within the tenant.
    pub name: String,
}

/// Command that sets or removes a template.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateChange {
    /// The template to change.
    pub id: TemplateId,
    /// New text; `None` removes the template.
    pub text: Option<String>,
}

/// Stored template, in memory and in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template {
    /// Tenant and name.
    pub id: TemplateId,
    /// Text, in the syntax of Jinja.
    pub text: String,
    /// Log index of the command that set this text.
    pub revision: u64,
}

/// The reason why a [`TemplateChange`] is invalid.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTemplate {
    /// The tenant is empty or too long.
    #[error("the tenant must have 1 to {MAX_ID_BYTES} bytes")]
    TenantLength,
    /// The name is empty or too long.
    #[error("the name must have 1 to {MAX_ID_BYTES} bytes")]
    NameLength,
    /// The tenant is reserved for the self-test.
    #[error("the tenant {RESERVED_TENANT} is reserved")]
    ReservedTenant,
    /// The text is too long.
    #[error("the template is larger than {MAX_TEMPLATE_BYTES} bytes")]
    TooLarge,
}

impl TemplateChange {
    /// Checks the names and the size. The index ignores an invalid change.
    ///
    /// # Errors
    /// Returns the first rule that the change violates.
    pub fn check(&self) -> Result<(), InvalidTemplate> {
        if !is_valid_name(&self.id.tenant) {
            return Err(InvalidTemplate::TenantLength);
        }
        if !is_valid_name(&self.id.name) {
            return Err(InvalidTemplate::NameLength);
        }
        if self.id.tenant == RESERVED_TENANT {
            return Err(InvalidTemplate::ReservedTenant);
        }
        if self.text.as_ref().is_some_and(|text| text.len() > MAX_TEMPLATE_BYTES) {
            return Err(InvalidTemplate::TooLarge);
        }
        Ok(())
    }
}
