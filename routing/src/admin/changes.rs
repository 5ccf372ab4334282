//! Computes the overrides that result from a change. Every change is idempotent, so it can be repeated after a failure.

use crate::admin::fleet::{Fleet, SECOND_US};
use crate::admin::messages::AdminError;
use crate::engines::engine::Engine;
use crate::engines::service::Service;
use crate::pick::Role;
use prefixd_index::overrides::{Action, EngineOverride};
use prefixd_net::escape::shell_word;
use std::sync::Arc;

/// Age from which the drain or removal of an engine is forgotten if the engine no longer exists.
const ABSENT_LIMIT_US: u64 = 24 * 3_600 * SECOND_US;

/// A change to the engines with one name.
#[derive(Copy, Clone, Debug)]
pub(super) enum Change<'a> {
    /// Returns the engines to service. With a pool, the name is a URL that becomes a member.
    Add {
        pool: Option<&'a str>,
        /// `None` leaves the role as it is.
        role: Option<Role>,
    },
    /// A drain that is in progress can only be shortened.
    Drain {
        deadline_us: u64,
        is_forced: bool,
    },
    /// Moves the deadline of a drain that is in progress.
    EndDrain {
        deadline_us: u64,
    },
    Undrain,
    Remove {
        is_forced: bool,
        /// True if another node would use the engine unless an override excludes it.
        is_listed_by_peer: bool,
    },
}

/// The overrides of one tenant while they are changed.
struct Edit<'a> {
    fleet: &'a Fleet,
    name: &'a str,
    rows: Vec<EngineOverride>,
}

/// Returns the tenant's overrides after a change to the engines with a name.
pub(super) fn apply(fleet: &Fleet, name: &str, change: Change<'_>) -> Result<Vec<EngineOverride>, AdminError> {
    let mut edit = Edit { fleet, name, rows: fleet.rows().cloned().collect() };
    edit.rows.retain(|row| !is_obsolete(fleet, row));
    match change {
        Change::Add { pool, role } => edit.add(pool, role)?,
        Change::Drain { deadline_us, .. } => edit.drain(deadline_us),
        Change::EndDrain { deadline_us } => {
            if edit.engines().iter().all(|engine| engine.service() != Service::Active) {
                edit.drain(deadline_us);
            }
        }
        Change::Undrain => edit.return_to_service(|action| matches!(action, Action::Drain { .. }))?,
        Change::Remove { is_listed_by_peer, .. } => edit.remove(is_listed_by_peer),
    }
    Ok(edit.rows)
}

fn is_obsolete(fleet: &Fleet, row: &EngineOverride) -> bool {
    let is_old = fleet.now_us.saturating_sub(row.since_us) > ABSENT_LIMIT_US;
    is_old && fleet.names.get(&row.engine).is_empty() && !is_listed_url(fleet, &row.engine)
}

/// True if a name is a URL in a pool, even one that can't be resolved.
fn is_listed_url(fleet: &Fleet, name: &str) -> bool {
    fleet.is_configured_url(name) || fleet.rows().any(|row| row.engine == name && is_addition(row))
}

fn is_addition(row: &EngineOverride) -> bool {
    matches!(row.action, Action::Add { .. })
}

fn ends_service(action: &Action) -> bool {
    matches!(action, Action::Drain { .. } | Action::Remove)
}

impl<'a> Edit<'a> {
    fn engines(&self) -> &'a [Arc<Engine>] {
        self.fleet.names.get(self.name)
    }

    fn push(&mut self, engine: String, action: Action) {
        if !self.rows.iter().any(|row| row.engine == engine && row.action == action) {
            let tenant = self.fleet.tenant.name.to_string();
            self.rows.push(EngineOverride { tenant, engine, since_us: self.fleet.now_us, action });
        }
    }

    fn add(&mut self, pool: Option<&str>, role: Option<Role>) -> Result<(), AdminError> {
        self.return_to_service(ends_service)?;
        if let Some(pool) = pool {
            self.push(self.name.to_owned(), Action::Add { pool: pool.to_owned() });
        }
        if let Some(role) = role {
            self.set_role(role);
        }
        Ok(())
    }

    /// Replaces the overrides of the engines' role, unless the newest applicable override already has this role.
    fn set_role(&mut self, role: Role) {
        let fleet = self.fleet;
        let name = fleet.durable_name(self.name);
        let action = Action::SetRole { role: role.as_str().to_owned() };
        let is_role = |row: &EngineOverride| matches!(row.action, Action::SetRole { .. });
        let overlaps = |other: &str| other == name || self.engines().iter().any(|one| fleet.has_name(one, other));
        let newest = self.rows.iter().rfind(|row| is_role(row) && overlaps(&row.engine));
        if newest.is_some_and(|row| row.engine == name && row.action == action) {
            return;
        }
        self.rows.retain(|row| !(is_role(row) && fleet.is_about(row, &name)));
        self.push(name, action);
    }

    fn drain(&mut self, deadline_us: u64) {
        let name = self.fleet.durable_name(self.name);
        for row in self.rows.iter_mut().filter(|row| row.engine == name) {
            if let Action::Drain { deadline_us: current_us } = &mut row.action {
                *current_us = deadline_us.min(*current_us);
                return;
            }
        }
        self.push(name, Action::Drain { deadline_us });
    }

    /// Deletes some overrides of the engines. Fails if another override would still keep an engine out of service.
    fn return_to_service(&mut self, is_deleted: fn(&Action) -> bool) -> Result<(), AdminError> {
        self.rows.retain(|row| !(is_deleted(&row.action) && self.fleet.is_about(row, self.name)));
        for row in self.rows.iter().filter(|row| ends_service(&row.action)) {
            if self.engines().iter().any(|engine| self.fleet.has_name(engine, &row.engine)) {
                let (state, command) =
                    if row.action == Action::Remove { ("removed", "add") } else { ("drained", "undrain") };
                let name = &row.engine;
                return Err(AdminError::Invalid(format!(
                    "{name} is {state}: use `prefixd ctl engine {command} {}`",
                    shell_word(name)
                )));
            }
        }
        Ok(())
    }

    fn remove(&mut self, is_listed_by_peer: bool) {
        let fleet = self.fleet;
        let is_deleted = |row: &EngineOverride| row.action != Action::Remove && fleet.is_about(row, self.name);
        let is_only_added = |engine: &Arc<Engine>| {
            let mut additions = fleet.rows().filter(|row| is_addition(row) && fleet.has_name(engine, &row.engine));
            !fleet.has_other_source(engine) && additions.clone().next().is_some() && additions.all(is_deleted)
        };
        let needs_override = fleet.is_configured_url(self.name) || !self.engines().iter().all(is_only_added);
        self.rows.retain(|row| !is_deleted(row));
        if needs_override || is_listed_by_peer {
            self.push(fleet.durable_name(self.name), Action::Remove);
        } else {
            self.rows.retain(|row| !fleet.is_about(row, self.name));
        }
    }
}
